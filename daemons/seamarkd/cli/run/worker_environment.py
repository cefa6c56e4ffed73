"""The environment that ``seamark run`` gives the workers: its own, ``--env``, and variables that torchrun sets.

TORCH_NCCL_ASYNC_ERROR_HANDLING, which torchrun also sets, is left to ``seamark.inprocess.nccl``.

An agent adds those that depend on the worker's place (``agent/actions/start_workers.py``).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import click

from seamark.environment import VIRTUAL_LOCAL_RANK


def worker_environment(
    environ: Mapping[str, str], assignments: Sequence[str], *, role: str, virtual_local_rank: bool
) -> dict[str, str]:
    """The variables of a job's workers.

    Args:
        environ: the command's own environment.
        assignments: ``NAME=VALUE`` of ``--env``.
        role: ROLE_NAME.
        virtual_local_rank: each worker has LOCAL_RANK 0.

    Raises:
        click.UsageError: an assignment has no name or no ``=``.
    """
    env = dict(environ)
    # It may have the password of the suite's database.
    env.pop("SEAMARK_COORDINATOR_DATABASE", None)
    for number, assignment in enumerate(assignments, 1):
        name, equals, value = assignment.partition("=")
        if not equals or not name:
            # The message does not quote the text, which may be a secret.
            what = "name" if equals else "="
            raise click.UsageError(f"--env number {number} has no {what}: write NAME=VALUE")
        env[name] = value
    # Rank 0 makes the store at MASTER_PORT itself. A launcher around this command may have said otherwise.
    env |= {"ROLE_NAME": role, "TORCHELASTIC_USE_AGENT_STORE": "False"}
    env.pop(VIRTUAL_LOCAL_RANK, None)
    return env | ({VIRTUAL_LOCAL_RANK: "1"} if virtual_local_rank else {})
