"""Starting a worker or a store as requested."""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import time
from collections.abc import Mapping

from ..base.log import log_line
from ..base.memory import MEMORY_FD
from ..base.processes import start_time
from ..base.records import Record, Records, blank_page, write_identity
from ..base.requests import Message, Refused, environment, flag, integer, is_text, process_key, text
from ..children.child_process import ChildSpec, ForkedChild, Task, fork, spawn
from ..children.store import Store, listen
from ..children.worker import Worker
from ..imports.preload import Preloaded, why_environment_needs_exec, why_unsafe_to_fork
from ..shared import job_settings, marks, system_calls
from ..standby.foreign_imports import pack, unpack
from ..standby.pool import StandbyPool
from .job_code import JobCode
from .writer import Writer

# As in seamark._base.environment.
ADDRESS, JOB, MEMBER = "SEAMARK_ADDRESS", "SEAMARK_JOB", "SEAMARK_MEMBER"
COMMAND = "SEAMARK_COMMAND"

LONGEST_LOGGER_WAIT = 8.0
"""The limit of the wait for the processes of loggers, because the fork server gives up a stop after 10 s."""


class Launcher:
    """Starts the processes that the agent requests.

    Args:
        environ: the environment that the fork server was started with.
        preloaded: the modules that forked workers have loaded.
        code: the job's copy of Seamark.
        memory: the descriptor of the job's memory, if it has one.
    """

    def __init__(self, environ: Mapping[str, str], preloaded: Preloaded, code: JobCode, memory: int | None) -> None:
        self.memory = memory
        self.code = code
        self.writer = Writer(environ, code, memory)
        self.logger_timeout = 0.0
        """The seconds in which the process of a logger may finish, as the latest worker's environment says."""
        self.shell_mark: int | None = None
        """The mark of a shell that the workers keep through restarts, if the job runs a command."""
        self._environ = environ
        self._preloaded = preloaded
        self._store_sockets: dict[tuple[str, int], socket.socket] = {}
        # With `--preload none`, the user asks for workers that import everything themselves.
        self.standbys = StandbyPool(import_ahead=bool(preloaded.modules))

    def launch(self, request: Message, records: Records) -> Record | ForkedChild:
        """Start the requested worker or store. Returns its record in the parent, and a `ForkedChild` in the child."""
        kind = text(request, "kind")
        if kind == "worker":
            self.writer.call_off(time.monotonic())
            self.writer.env = environment(request)
            return self._start(request, worker_task(request), records)
        if kind == "store":
            return self._start(request, self._store_task(request, records), records)
        raise Refused("malformed", f"kind must be 'worker' or 'store', not {kind[:80]!r}")

    def expect(self, request: Message) -> None:
        """Register the workers in a `warm` request, so that standby processes are forked for them."""
        workers, imports = request.get("workers"), request.get("imports")
        if not isinstance(workers, list) or not all(isinstance(item, dict) for item in workers) or not is_text(imports):
            raise Refused("malformed", "workers must be a list of objects, and imports a string")
        expected = []
        for worker in workers:
            task = worker_task(worker)
            spec = ChildSpec(task, self._environment(worker, task), -1, -1, None)
            spec.env |= self.code.variables(spec.env)
            expected.append((spec, unpack(str(imports), self.code.directory, task.argv)))
        self.standbys.expect(expected)

    def imports(self) -> str | None:
        """What a worker has imported, for the `expect` of another fork server; None while it is importing."""
        found = self.standbys.imports()
        if found is None:
            return None
        argv, steps = found
        return pack(steps, self.code.directory, argv)

    def fork_standbys(self) -> ForkedChild | None:
        """Fork the missing standby processes if workers can be forked. In each of them, returns a `ForkedChild`."""
        with contextlib.suppress(OSError):
            if not self._preloaded.reason and not why_unsafe_to_fork("the preloaded modules"):
                return self.standbys.fork_missing()
        return None

    def close(self) -> None:
        self.standbys.close()
        self.writer.close()
        for sock in self._store_sockets.values():
            sock.close()

    def _start(self, request: Message, task: Task, records: Records) -> Record | ForkedChild:
        slot, incarnation = process_key(request)
        with contextlib.ExitStack() as child_owned, contextlib.ExitStack() as undo:
            if isinstance(task, Store):
                child_owned.callback(os.close, task.listener)
            env = self._environment(request, task)
            log = open_log(text(request, "log"))
            child_owned.callback(os.close, log)
            page = blank_page()
            undo.callback(os.close, page)
            gate = keeper_gate = None
            if isinstance(task, Worker):
                gate, keeper_gate = os.pipe()
                child_owned.callback(os.close, gate)
                undo.callback(os.close, keeper_gate)
            why_exec = (
                self._preloaded.reason
                or why_environment_needs_exec(env, self._environ)
                or why_unsafe_to_fork("the preloaded modules")
            )
            self.code.restore()
            env |= self.code.variables(env)
            memory = self.memory if isinstance(task, Worker) else None
            spec = ChildSpec(task, env, log, page, gate, flag(request, "stdin"), memory)
            forked_at = time.monotonic()
            if why_exec is not None:
                pid = spawn(spec, self.code.program)
            else:
                pid = self.standbys.start(slot, spec, records.workers()) if isinstance(task, Worker) else fork()
            if pid == 0:
                child_owned.pop_all()
                undo.pop_all()
                if keeper_gate is not None:
                    os.close(keeper_gate)
                if memory is None and self.memory is not None:
                    os.close(self.memory)
                return ForkedChild(lambda: spec)
            fork_seconds = time.monotonic() - forked_at
            undo.callback(os.kill, pid, signal.SIGKILL)
            started_at = start_time(pid)
            mark = 0
            door = env.get(ADDRESS, "")
            if isinstance(task, Worker):
                # The worker still waits at its gate, so everything that it starts inherits the mark.
                mark = marks.mark_of(door, slot, incarnation)
                try:
                    marks.put_mark(pid, mark)
                except (OSError, ValueError) as error:
                    log_line(f"can't mark {slot}: processes that it leaves behind won't be found (ulimit -Hx): {error}")
            names = (door, env.get(JOB, ""), env.get(MEMBER, slot), incarnation)
            write_identity(page, names, pid, started_at, mark)
            record = Record(
                slot=slot,
                incarnation=incarnation,
                kind="store" if isinstance(task, Store) else "worker",
                pid=pid,
                start_time=started_at,
                forked=why_exec is None,
                forked_at=forked_at,
                fork_seconds=fork_seconds,
                why_exec=why_exec,
                port=task.port if isinstance(task, Store) else None,
                pidfd=system_calls.pidfd_open(pid),
                page=page,
                mark=mark,
                gate=keeper_gate,
                exit_timeout=job_settings.EXIT_TIMEOUT.read_or_default(env),
            )
            undo.pop_all()
        if record.kind == "worker":
            self.shell_mark = marks.shell_mark(door, env.get(JOB, "")) if COMMAND in env else None
            self.logger_timeout = min(job_settings.LOGGER_TIMEOUT.read_or_default(env), LONGEST_LOGGER_WAIT)
        return record

    @staticmethod
    def _environment(request: Message, task: Task) -> dict[str, str]:
        env = environment(request)
        # A job that another job's worker has submitted has the number of that worker's descriptor.
        env.pop(MEMORY_FD, None)
        if isinstance(task, Worker):
            env["OMP_NUM_THREADS"] = str(task.num_threads)
        return env

    def _store_task(self, request: Message, records: Records) -> Store:
        host, port = text(request, "host"), integer(request, "port", 0, 65535)
        if any(record.port == port for record in records.living.values()):
            raise Refused("port_in_use", f"port {port} is served by a store that already runs here")
        sock = self._store_sockets.get((host, port))
        if sock is None:
            sock = listen(host, port)
            port = sock.getsockname()[1]
            # Kept open as long as the keeper lives: while no store runs, clients wait instead of being refused.
            self._store_sockets[host, port] = sock
        return Store(host, port, os.dup(sock.fileno()))


def worker_task(request: Message) -> Worker:
    argv = request.get("argv")
    if not isinstance(argv, list) or not argv or not argv[0] or not all(map(is_text, argv)):
        raise Refused("malformed", "argv must be a list of strings: the script or module, then its arguments")
    cwd = text(request, "cwd")
    if not os.path.isdir(cwd):
        raise Refused("bad_cwd", f"the working directory {cwd} doesn't exist on this node")
    cpus = request.get("cpus", [])
    if not isinstance(cpus, list) or not all(type(cpu) is int and 0 <= cpu < 1 << 16 for cpu in cpus):
        raise Refused("malformed", "cpus must be a list of CPU numbers")
    return Worker(argv, flag(request, "module"), cwd, integer(request, "num_threads", 1, 1 << 16), cpus)


def open_log(path: str) -> int:
    try:
        return os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)
    except OSError as error:
        raise Refused("bad_log", f"can't open the log file {path}: {error.strerror}") from error
