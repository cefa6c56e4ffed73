"""``python -m seamark._program PROGRAM ARGUMENTS``: execs an arbitrary program in a worker process.

``seamark run`` starts its workers in this way for ``--no-python``, and for a command such as ``accelerate launch``. The
process stays the same, so that its agent still watches it. Under ``--auto-resume``, a shell script runs beside the
worker instead, so that it outlives a failure (``_worker/shell``).
"""

from __future__ import annotations

import fcntl
import os
import signal
import sys
from collections.abc import Mapping

from seamark._base.environment import AUTO_RESUME, CHOSEN_THREADS, COMMAND, MEMORY_FD, WORKER
from seamark._worker.activity.progress import PROGRESS_FD
from seamark._worker.shell.holder import NOT_FOUND
from seamark._worker.shell.link import exit_as
from seamark._worker.shell.worker import can_hold, run_shell

OF_A_RANK = (
    "RANK", "LOCAL_RANK", "GROUP_RANK", "ROLE_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE", "GROUP_WORLD_SIZE",
    "ROLE_WORLD_SIZE", "ROLE_NAME", "TORCHELASTIC_RUN_ID", "TORCHELASTIC_RESTART_COUNT", "TORCHELASTIC_MAX_RESTARTS",
    "TORCHELASTIC_USE_AGENT_STORE", MEMORY_FD, PROGRESS_FD,
)  # fmt: skip
"""Per-rank environment variables. A launcher that saw them would assume that it is a rank and start no workers."""
BEYOND_SHELLS = 100
"""The lowest file descriptor to pass to a command. Shell scripts may use lower numbers for their own files."""


def command_environment(env: Mapping[str, str]) -> dict[str, str]:
    """Derives the environment for a launcher command, which starts its own ranks, from the worker's environment."""
    is_chosen = env.get("OMP_NUM_THREADS") == env.get(CHOSEN_THREADS)
    left_out = {*OF_A_RANK, *(["OMP_NUM_THREADS"] if is_chosen else [])}
    node = {"NODE_RANK": env["GROUP_RANK"], "NNODES": env["GROUP_WORLD_SIZE"]}
    return {name: value for name, value in env.items() if name not in left_out} | node


def main(argv: list[str]) -> None:
    """Replaces this process with the program in ``argv``, or exits with code 127 if that fails."""
    env = command_environment(os.environ) if COMMAND in os.environ else dict(os.environ)
    if {COMMAND, WORKER, AUTO_RESUME} <= env.keys() and can_hold(argv[0]):
        exit_as(run_shell(argv, env))
    # Python ignores these signals, and a program would inherit that.
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)
    if COMMAND in env and WORKER in env:
        pid, *descriptors, ranks = map(int, env[WORKER].split(":"))
        moved = (fcntl.fcntl(descriptor, fcntl.F_DUPFD, BEYOND_SHELLS) for descriptor in descriptors)
        env[WORKER] = ":".join(map(str, (pid, *moved, ranks)))
    elif AUTO_RESUME not in env:
        # A script that the program starts inherits the descriptors, and so is the worker's rank itself.
        env.pop(WORKER, None)
    try:
        os.execvpe(argv[0], argv, env)
    except OSError as error:
        print(f"seamark: can't run {argv[0]}: {error.strerror}", file=sys.stderr)
        sys.exit(NOT_FOUND)


if __name__ == "__main__":
    main(sys.argv[1:])
