"""The monitor's service processes, and the single-threaded poll loop that waits for them."""

from __future__ import annotations

import contextlib
import os
import select
import subprocess
import sys
from collections.abc import Callable

from seamark._base import environment as names
from seamark._base.system_calls import pidfd_open
from seamark._monitor.launch import LaunchedRank

CONFIGURATION_EXIT_CODE = 78
MAX_STORE_STARTS = 10
"""Starts of the TCPStore's service, after which the monitor gives up."""
END_TIMEOUT = 3.0
"""Seconds that a service has to end by itself."""


class Watched:
    """Descriptors that the monitor waits for, each with a function to call."""

    def __init__(self) -> None:
        self._poll = select.poll()
        self._on_ready: dict[int, Callable[[], None]] = {}

    def add(self, fd: int, on_ready: Callable[[], None]) -> None:
        self._on_ready[fd] = on_ready
        self._poll.register(fd, select.POLLIN)

    def remove(self, fd: int) -> None:
        if self._on_ready.pop(fd, None) is not None:
            self._poll.unregister(fd)

    def wait(self, seconds: float) -> None:
        """Wait until a descriptor is ready, and call its function."""
        for fd, _ in self._poll.poll(seconds * 1_000 + 1):
            on_ready = self._on_ready.get(fd)
            if on_ready is not None:
                on_ready()


class Service:
    """A Python module that runs as a process. With ``report`` the monitor reads its standard output."""

    def __init__(self, command: list[str], *, inherit: tuple[int, ...] = (), report: bool = False) -> None:
        self.process = subprocess.Popen(
            # -P keeps the script's modules in the working directory from replacing ours.
            [sys.executable, "-P", "-m", *command],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE if report else subprocess.DEVNULL,
            pass_fds=inherit,
            start_new_session=True,
            # The store looks no names up, and torch would print a warning about that for every connection.
            env=os.environ | {"TORCH_CPP_LOG_LEVEL": "ERROR"},
        )
        self.pidfd = pidfd_open(self.process.pid)

    def end(self, patience: float) -> None:
        """Waits for the service to exit, and kills it after ``patience`` seconds."""
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.process.wait(patience)
        self.process.kill()
        self.process.wait()
        self._close()

    def forget(self) -> None:
        """Closes the service's descriptors in a forked child, which must never wait for that process."""
        self._close()
        self.process.returncode = 0

    def _close(self) -> None:
        os.close(self.pidfd)
        if self.process.stdout is not None:
            self.process.stdout.close()


class StoreService:
    """The service with the job's TCPStore, which is started again when it ends.

    ``on_ready`` is called after each start; ``give_up``, with an exit code, if it can't be started.
    """

    def __init__(
        self,
        place: LaunchedRank,
        watched: Watched,
        on_ready: Callable[[], None],
        report: Callable[[str], None],
        give_up: Callable[[int], None],
    ) -> None:
        port = str(place.master_port + names.STORE_OFFSET)
        self._command = ["seamarkd.agent.store_service", place.master_addr, port, str(os.getpid())]
        self._watched = watched
        self._on_ready = on_ready
        self._report = report
        self._give_up = give_up
        self._service: Service | None = None
        self.starts = 0

    def start(self) -> None:
        service = self._service = Service(self._command, report=True)
        self.starts += 1
        assert service.process.stdout is not None
        self._watched.add(service.process.stdout.fileno(), self._reports)

    def end(self) -> None:
        if self._service is not None:
            self._service.end(0.0)

    def forget(self) -> None:
        """Closes the store process's descriptors in a forked child (see ``Service.forget``)."""
        if self._service is not None:
            self._service.forget()

    def _reports(self) -> None:
        """Handles the store process's output: a line means it is ready, and EOF means it exited before that."""
        service = self._service
        assert service is not None
        assert service.process.stdout is not None
        fd = service.process.stdout.fileno()
        ready = os.read(fd, 4_096)
        self._watched.remove(fd)
        if ready:
            self._watched.add(service.pidfd, self._ended)
            self._on_ready()
            return
        service.end(END_TIMEOUT)
        self._service = None
        if service.process.returncode == CONFIGURATION_EXIT_CODE or self.starts >= MAX_STORE_STARTS:
            # The service has printed the reason.
            self._give_up(CONFIGURATION_EXIT_CODE)
        self.start()

    def _ended(self) -> None:
        service = self._service
        assert service is not None
        self._watched.remove(service.pidfd)
        service.end(0.0)
        self._report("the TCPStore's service has ended: starting another one")
        self.start()
