"""A job with more hosts than get the whole roster."""

from __future__ import annotations

import os
import secrets
from contextlib import ExitStack
from pathlib import Path

import pytest

from seamarkd.coordinator.model.jobs.slot_index import WHOLE_ROSTERS
from seamarkd.runtime.job_ports import candidates
from support.standalone import Run

pytestmark = pytest.mark.integration

HOSTS = WHOLE_ROSTERS + 1
SCRIPT = """
import os, pathlib, sys, time
names = "WORLD_SIZE", "GROUP_WORLD_SIZE", "LOCAL_WORLD_SIZE", "GROUP_RANK"
names += "MASTER_PORT", "ROLE_NAME", "ROLE_RANK", "ROLE_WORLD_SIZE"
rank, restarts = os.environ["RANK"], os.environ["TORCHELASTIC_RESTART_COUNT"]
if restarts == "0":
    time.sleep(1 if rank == "3" else 60)
    sys.exit(1)
pathlib.Path(sys.argv[1], f"rank-{rank}").write_text(" ".join(os.environ[name] for name in names))
"""


def test_each_rank_knows_its_place_in_the_job_after_a_restart(tmp_path: Path) -> None:
    script = tmp_path / "train.py"
    script.write_text(SCRIPT)
    port = next(candidates("127.0.0.1", 0))
    options = ["--nnodes", str(HOSTS), "--nproc-per-node", "2", "--max-restarts", "1", "--preload", "none"]
    options += ["--master-addr", "127.0.0.1", "--local-addr", "127.0.0.1", "--master-port", str(port)]
    env = {**os.environ, "SEAMARK_SECRET": secrets.token_hex(32), "XDG_STATE_HOME": str(tmp_path / "state")}
    with ExitStack() as stack:
        runs = []
        for host in range(HOSTS):
            own = [*options, "--node-rank", str(host), "--role", "odd" if host % 2 else "even"]
            runs.append(Run(tmp_path / str(host), *own, env=env, script=script, arguments=(str(tmp_path),)))
            stack.callback(runs[-1].close)
        assert [run.finish() for run in runs] == [0] * HOSTS, runs[0].text()
    seen = [(tmp_path / f"rank-{rank}").read_text() for rank in range(2 * HOSTS)]
    roles = ["even 0 6", "even 1 6", "odd 0 4", "odd 1 4", "even 2 6", "even 3 6", "odd 2 4", "odd 3 4"]
    roles += ["even 4 6", "even 5 6"]
    assert seen == [f"{2 * HOSTS} {HOSTS} 2 {rank // 2} {port} {role}" for rank, role in enumerate(roles)]
