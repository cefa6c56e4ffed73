"""Creating a child process, by fork or by exec, and the gate at which a worker waits.

A worker's gate is a pipe. The worker runs nothing before the fork server writes to it.
"""

from __future__ import annotations

import argparse
import os
import signal
import sys
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from ..base.huge_pages import with_huge_pages
from ..base.memory import AFTER_EXEC, MEMORY_FD
from ..base.records import PROGRESS_FD
from ..shared import open_files
from .store import Store
from .worker import KEEPER_DIRECTORY, Worker

PROGRAM = os.path.join(KEEPER_DIRECTORY, "__main__.py")

Task = Worker | Store


@dataclass
class ChildSpec:
    """What a child process has to run, and the descriptors that it gets."""

    task: Task
    env: dict[str, str]
    log: int
    page: int
    gate: int | None
    stdin: bool = False
    """Whether the child inherits the fork server's standard input."""
    memory: int | None = None
    """The job's memory. It is the fork server's own descriptor, which a forked child has under the same number."""


def fork() -> int:
    """Fork with all signals blocked. In the child they stay blocked until it has its own signal handlers."""
    signal.pthread_sigmask(signal.SIG_SETMASK, signal.valid_signals())
    pid = -1
    try:
        pid = os.fork()
    finally:
        if pid != 0:
            signal.pthread_sigmask(signal.SIG_SETMASK, ())
    return pid


@dataclass
class ForkedChild:
    """The child process right after the fork: signals are blocked, and it still has the fork server's state.

    ``wait_for_spec`` returns once it is known what the process has to run.
    """

    wait_for_spec: Callable[[], ChildSpec]

    def become(self, close_keeper: Callable[[], None]) -> Task:
        """Drop the fork server's state, and wait at the gate if there is one.

        The process gets a session of its own, as under torchrun. Where the kernel divides CPU time by session
        (sched_autogroup), ranks of a common session would get less of it, and share a core while another is idle.
        """
        os.setsid()
        signal.set_wakeup_fd(-1)
        for number in (signal.SIGCHLD, signal.SIGHUP, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2):
            signal.signal(number, signal.SIG_DFL)
        signal.signal(signal.SIGINT, signal.default_int_handler)
        close_keeper()
        open_files.restore_limit()
        spec = self.wait_for_spec()
        if not spec.stdin:
            null = os.open("/dev/null", os.O_RDONLY)
            os.dup2(null, 0)
            os.close(null)
        os.dup2(spec.log, 1)
        os.dup2(spec.log, 2)
        os.close(spec.log)
        # A script that executes itself again keeps its page.
        os.set_inheritable(spec.page, True)
        os.environ.clear()
        os.environ.update(spec.env | {PROGRESS_FD: str(spec.page)})
        if spec.memory is not None:
            os.environ[MEMORY_FD] = str(spec.memory)
        for number in (signal.SIGUSR1, signal.SIGUSR2):
            # Ignoring a signal drops a pending one. It was sent before this process was a rank, and would end it now.
            signal.signal(number, signal.signal(number, signal.SIG_IGN))
        signal.pthread_sigmask(signal.SIG_SETMASK, ())
        if spec.gate is not None:
            wait_at_gate(spec.gate)
        # A standby process has done this before its imports, which may have seeded a generator.
        if not isinstance(spec.task, Worker) or spec.task.head_start is None:
            reseed()
        return spec.task


def wait_at_gate(gate: int) -> None:
    """Wait until the agent has recorded this worker and the fork server lets it run.

    If the fork server is killed before, the worker ends. So a worker started in its place is the only one there.
    """
    released = os.read(gate, 1)
    os.close(gate)
    if not released:
        print("seamark: the worker's fork server was killed before the worker could begin", file=sys.stderr, flush=True)
        os._exit(os.EX_OSERR)


def reseed() -> None:
    """Reseed the RNGs whose state all forked workers would otherwise share. `random` reseeds itself."""
    if "numpy.random" in sys.modules:
        sys.modules["numpy.random"].seed()
    if "torch" in sys.modules:
        # The GPUs' generators need nothing: each gets a random seed when CUDA starts, which is after the fork.
        sys.modules["torch"].default_generator.seed()
    if "multiprocessing" in sys.modules:
        sys.modules["multiprocessing"].current_process().authkey = os.urandom(32)


def spawn(spec: ChildSpec, program: str) -> int:
    """Start the process by exec of the fork server's program, which is safe while threads run.

    Its arguments name the task.

    The process makes its session itself: in conda-forge's Pythons, `posix_spawn` can't do that.
    """
    # In the keeper, 3 and 4 are its own sockets. So none of these descriptors is overwritten before it is duplicated.
    actions: list[tuple[Any, ...]] = [
        (os.POSIX_SPAWN_DUP2, spec.log, 1),
        (os.POSIX_SPAWN_DUP2, spec.log, 2),
        (os.POSIX_SPAWN_DUP2, spec.page, 3),
    ]
    if not spec.stdin:
        actions.append((os.POSIX_SPAWN_OPEN, 0, "/dev/null", os.O_RDONLY, 0))
    if isinstance(spec.task, Store):
        actions.append((os.POSIX_SPAWN_DUP2, spec.task.listener, 4))
    if spec.gate is not None:
        actions.append((os.POSIX_SPAWN_DUP2, spec.gate, 4))
    env = with_huge_pages(spec.env) | open_files.variables_for_exec() | {PROGRESS_FD: "3"}
    if spec.memory is not None:
        # This comes last, because one of the others may have that number.
        actions.append((os.POSIX_SPAWN_DUP2, spec.memory, AFTER_EXEC))
        env[MEMORY_FD] = str(AFTER_EXEC)
    return os.posix_spawn(
        sys.executable,
        [sys.executable, program, *arguments(spec.task, held=spec.gate is not None)],
        env,
        file_actions=actions,
        setsigmask=(),
        setsigdef=signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP},
    )


def arguments(task: Task, *, held: bool) -> list[str]:
    """The arguments that make the fork server's program run this task. `spawn` puts the descriptors where they say."""
    if isinstance(task, Store):
        return ["--serve-store", "4", "--host", task.host, "--port", str(task.port)]
    options = ["--run", str(task.num_threads), "--cwd", task.cwd, *(["--module"] if task.module else [])]
    options += ["--cpus", ",".join(map(str, task.cpus))] if task.cpus else []
    options += ["--gate", "4"] if held else []
    return [*options, "--", *task.argv]


def add_options(parser: argparse.ArgumentParser) -> None:
    own = parser.add_argument_group("used internally by the fork server to start a process by exec")
    own.add_argument("--run", type=int, metavar="NUM_THREADS")
    own.add_argument("--cwd")
    own.add_argument("--cpus", default="")
    own.add_argument("--gate", type=int, metavar="FD")
    own.add_argument("--module", action="store_true")
    own.add_argument("--serve-store", type=int, metavar="FD")
    own.add_argument("--host")
    own.add_argument("--port", type=int)


def task_of(options: argparse.Namespace, argv: list[str]) -> Task | None:
    """The task that a command line names; None for the command line of a fork server."""
    if options.run is not None:
        cpus = [int(cpu) for cpu in options.cpus.split(",") if cpu]
        return Worker(argv, options.module, options.cwd, options.run, cpus)
    if options.serve_store is not None:
        return Store(options.host, options.port, options.serve_store)
    return None
