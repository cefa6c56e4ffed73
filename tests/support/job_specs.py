"""The job that tests submit, with the values that most of them do not look at."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from seamark._protocol.messages import JobSpec

NO_HOST_WAIT = {"SEAMARK_HOST_TIMEOUT": "0.1"}
"""With this environment, a job gives up a silent host as soon as the lighthouse reports it."""

_PLAIN = JobSpec(
    name="job",
    argv=["t.py"],
    module=False,
    python="python",
    cwd="/",
    env={},
    min_nodes=1,
    max_nodes=1,
    nproc_per_node=1,
    policy="replace",
    max_restarts=2,
    checkpoint_dir="",
    log_dir="/tmp",
)


def job_spec(name: str = "job", **changes: Any) -> JobSpec:
    return replace(_PLAIN, name=name, **changes)
