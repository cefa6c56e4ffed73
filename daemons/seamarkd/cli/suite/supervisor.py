"""Controls the supervisord of this host: over its unix socket, or by signals if the socket was removed."""

from __future__ import annotations

import contextlib
import http.client
import os
import signal
import time
import xmlrpc.client
from pathlib import Path
from typing import Any, Self

import msgspec
import psutil
from supervisor.xmlrpc import SupervisorTransport  # type: ignore[import-untyped]

from seamark._protocol.own_cluster import supervisord_of
from seamarkd.config.settings import Settings
from seamarkd.remote.errors import CommandError
from seamarkd.runtime.echo import echo

SOCKET = "supervisor.sock"
"""Name of supervisord's socket in the run directory. Must match conf/supervisord.conf."""
END_POLL = 0.01
FINAL_EXIT_CODES = (78, 143)
"""Exit codes after which supervisord does not restart a program. Must match ``exitcodes`` in conf/programs/."""


class NotRunningError(CommandError):
    """No supervisord of this cluster runs."""


class SocketRemovedError(NotRunningError):
    """supervisord is running, but the request needs its socket, which was deleted."""


class SupervisorRefusedError(CommandError):
    """supervisord refused the request, for instance to stop a program that does not run."""


class Program(msgspec.Struct, frozen=True, rename={"state": "statename", "log": "stdout_logfile"}):
    """A process that supervisord manages."""

    name: str
    group: str
    state: str
    """RUNNING, STARTING, BACKOFF, STOPPING, STOPPED, EXITED or FATAL."""
    pid: int
    exitstatus: int
    spawnerr: str
    log: str

    @property
    def full_name(self) -> str:
        """The program's name in requests to supervisord."""
        return f"{self.group}:{self.name}"

    @property
    def ended(self) -> bool:
        """Whether the program has ended and supervisord does not start it again."""
        if self.state == "EXITED":
            return self.exitstatus in FINAL_EXIT_CODES
        return self.state in ("STOPPED", "FATAL")


class Supervisor:
    """A client for the supervisord of a run directory. Methods raise NotRunningError if it does not respond."""

    def __init__(self, run: Path) -> None:
        self._transport = SupervisorTransport(None, None, f"unix://{run / SOCKET}")
        self._proxy = xmlrpc.client.ServerProxy("http://127.0.0.1", transport=self._transport)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self._transport.close()

    def _call(self, method: str, *arguments: object) -> Any:
        try:
            return getattr(self._proxy.supervisor, method)(*arguments)
        except xmlrpc.client.Fault as error:
            raise SupervisorRefusedError(f"supervisord refused: {error.faultString}") from None
        except (OSError, http.client.HTTPException) as error:
            self._transport.close()
            raise NotRunningError(f"supervisord does not answer: {error}") from None

    def pid(self) -> int:
        return int(self._call("getPID"))

    def programs(self) -> list[Program]:
        """Returns all programs that supervisord manages, in start order."""
        return msgspec.convert(self._call("getAllProcessInfo"), list[Program])

    def start(self, program: Program) -> None:
        """Starts a program that is not running; does not wait."""
        self._call("startProcess", program.full_name, False)

    def stop(self, program: Program) -> None:
        """Stops a program, and waits until it has ended."""
        self._call("stopProcess", program.full_name, True)

    def restart(self, program: Program) -> None:
        """Sends SIGHUP to a daemon: it exits with 0, and supervisord starts it again. Does not wait."""
        self._call("signalProcess", program.full_name, "HUP")

    def shut_down(self) -> None:
        """Makes supervisord stop all programs in reverse order, and then itself; does not wait."""
        self._call("shutdown")

    def shut_down_and_wait(self, timeout: float) -> int:
        """Shuts down supervisord and its programs, waits until it exits, and returns its process id.

        Raises:
            CommandError: it still runs after ``timeout`` seconds.
        """
        pid = self.pid()
        try:
            process = psutil.Process(pid)
        except psutil.NoSuchProcess:
            return pid
        try:
            self.shut_down()
        except SupervisorRefusedError:
            echo("supervisord is stopping already")
        deadline = time.monotonic() + timeout
        while runs(process):
            if time.monotonic() > deadline:
                raise CommandError(f"supervisord, pid {pid}, did not end within {timeout:g} s: see its log")
            time.sleep(END_POLL)
        return pid


class SupervisorProcess(Supervisor):
    """A supervisord whose socket was removed. Its programs are its child processes, and signals still work."""

    def __init__(self, run: Path, process: psutil.Process) -> None:
        super().__init__(run)
        self._process = process

    def _call(self, method: str, *arguments: object) -> Any:
        raise SocketRemovedError(
            f"supervisord runs (pid {self._process.pid}), but its socket was removed: run seamark down --keep-jobs, "
            "then seamark up; the jobs continue"
        )

    def pid(self) -> int:
        return self._process.pid

    def programs(self) -> list[Program]:
        found = []
        for child in self._process.children():
            try:
                environ = child.environ()
            except psutil.Error:  # it has just ended
                continue
            name, group = environ.get("SUPERVISOR_PROCESS_NAME"), environ.get("SUPERVISOR_GROUP_NAME")
            if name and group:
                log = f"{environ.get('SEAMARK_LOG', '')}/{name}.log"
                found.append(Program(name, group, "RUNNING", child.pid, 0, "", log))
        return sorted(found, key=lambda program: program.pid)

    def restart(self, program: Program) -> None:
        os.kill(program.pid, signal.SIGHUP)

    def shut_down(self) -> None:
        self._process.terminate()


def supervisor_of(settings: Settings) -> Supervisor:
    """The supervisord of the configured cluster, even if its socket was removed."""
    run = settings.run_directory
    at_socket = Supervisor(run)
    try:
        at_socket.pid()
    except NotRunningError:
        for pid, environ in supervisord_of(run):
            with contextlib.suppress(psutil.NoSuchProcess):
                return _at(Path(environ["SEAMARK_RUN"]), psutil.Process(pid))
    return at_socket


def _at(run: Path, process: psutil.Process) -> Supervisor:
    answering = Supervisor(run)
    try:
        if answering.pid() == process.pid:
            return answering
    except NotRunningError:
        pass
    return SupervisorProcess(run, process)


def runs(process: psutil.Process) -> bool:
    """Whether a process is alive. Zombies count as dead, because PID 1 of a container may never reap them."""
    try:
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False
