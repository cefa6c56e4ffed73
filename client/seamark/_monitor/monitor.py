"""The monitor of one rank: it forks the process that trains, and forks another one when that fails.

It has one thread and needs the standard library alone, so that its forks are safe. Anything that needs sockets or torch
runs in separate processes: the *local agent* serves the training process, and rank 0 also has the TCPStore's service.
The messages between monitor and local agent are in ``seamarkd.agent.companion``.
"""

from __future__ import annotations

import contextlib
import ctypes
import json
import os
import secrets
import select
import shutil
import signal
import socket
import sys
import time
from types import FrameType
from typing import Any, NamedTuple, NoReturn

from seamark._base import environment as names
from seamark._base import marks
from seamark._base.exit_code_file import take_directory, write_exit_code
from seamark._base.own_descriptor import keep_in_this_process
from seamark._base.system_calls import memfd_create, pidfd_open, pidfd_wait
from seamark._monitor.backoff import MAX_RESTART_DELAY, MAX_SHORT_LIVES, Lives
from seamark._monitor.launch import LaunchedRank
from seamark._monitor.own_code import OwnCode
from seamark._monitor.processes import END_TIMEOUT, Service, StoreService, Watched
from seamark._monitor.writer import RankWriter
from seamark._worker.activity import progress
from seamark._worker.host.host_memory import MEMFD_NAME

JOIN_MARGIN = 60.0
"""Seconds beyond the longest delay that the other ranks wait for a new process."""
NAME_TIMEOUT = 1.0
"""Seconds that the local agent has to name the next incarnation, which the other ranks then expect."""
IDLE_INTERVAL = 0.5
END_GRACE = 10.0
"""Seconds between SIGTERM and SIGKILL when the monitor ends the job."""
POLL_INTERVAL = 0.02
"""Seconds between two checks whether the processes that a child left behind have ended."""
KILL_TIMEOUT = 5.0
"""Seconds that the next child waits for processes that can't be killed (uninterruptible sleep)."""
USAGE_EXIT_CODE = 2
"""The exit code with which argparse, click and Python itself reject a command line."""
FORWARDED = (signal.SIGTERM, signal.SIGINT, signal.SIGUSR1, signal.SIGUSR2)
PR_SET_PDEATHSIG = 1
_PACKET = 65_536


class _Child(NamedTuple):
    incarnation: str
    pid: int
    pidfd: int
    page: int
    """Descriptor of the progress page."""
    born: float


class Monitor:
    """The monitor of one rank. The arguments are those of ``fork_and_monitor``."""

    def __init__(
        self, place: LaunchedRank, restart_delay: float, max_restarts: int | None, clean_exit_codes: frozenset[int]
    ) -> None:
        self._place = place
        self._restart_delay = restart_delay
        self._restarts_left = max_restarts
        self._clean_exit_codes = clean_exit_codes
        self._lives = Lives()
        self._next_incarnation = secrets.token_hex(8)
        self._child: _Child | None = None
        self._mark = marks.new_mark()
        """The marker that identifies each child and all processes that it starts."""
        self._leftovers = False
        """Processes of the last child are still ending, and the next child waits for them."""
        self._fork_at: float | None = None
        self._exit_code = 0
        """The exit code of the last child, which becomes the monitor's exit code."""
        self._is_final = False
        """Whether the current child is the last one, regardless of how it exits."""
        self._completed = False
        """The wrapped function has completed on all ranks, so the child has done its work however it ends."""
        self._job_exit_code: int | None = None
        """The exit code of the job, set once the whole job is being stopped."""
        self._departing = False
        """The last child has ended, and the other ranks still need this rank's services."""
        self._agent_address = ""
        """Where the local agent serves the child; empty until it does."""
        self._directory = ""
        self._code = OwnCode(self._print)
        self._socket: socket.socket | None = None
        """The connection to the local agent."""
        self._local_agent: Service | None = None
        self._local_agent_starts = 0
        self._watched = Watched()
        self._store = StoreService(place, self._watched, self._store_ready, self._print, self._end_now)
        self._store_is_new = False
        """The local agent has yet to hear that the store was started again."""
        self._store_serves = place.rank != 0
        self._ended: dict[str, Any] = {}
        """How the last child ended, until the next one runs."""
        self._handlers: dict[int, Any] = {}
        """The script's own signal handlers."""
        self._signals: list[int] = []
        self._wakeup_fd = -1
        self._exit_code_directory = take_directory()
        self._woken, self._wake = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        self._memory: int | None = None
        """The file in which each child leaves its state for the next one (``seamark._worker.host.host_memory``)."""
        try:
            self._memory = memfd_create(MEMFD_NAME)
        except OSError as error:
            self._print(f"can't create the memory for snapshots, so this rank takes no snapshots: {error.strerror}")
        self._writer = RankWriter(self._memory, place.rank, self._print)

    def run(self) -> None:
        """Runs the monitor loop. This method returns in each forked child, and never in the monitor itself."""
        for signum in FORWARDED:
            self._handlers[signum] = signal.signal(signum, self._note_signal)
        self._wakeup_fd = signal.set_wakeup_fd(self._wake)
        self._watched.add(self._woken, self._forward_signals)
        if self._place.rank == 0:
            self._store.start()
        self._start_local_agent()
        while True:
            self._wait()
            if self._may_fork(time.monotonic()) and self._fork():
                return

    def _may_fork(self, now: float) -> bool:
        if self._fork_at is None or now < self._fork_at or not self._agent_address or self._job_exit_code is not None:
            return False
        if not self._next_incarnation and now >= self._fork_at + NAME_TIMEOUT:
            self._next_incarnation = secrets.token_hex(8)
        return bool(self._next_incarnation) and self._leftovers_are_gone(now - self._fork_at)

    def _leftovers_are_gone(self, waited: float) -> bool:
        """Kills the last child's remaining processes.

        Returns True once they are gone or ``KILL_TIMEOUT`` has passed.
        """
        left = marks.kill_marked(self._mark)
        self._leftovers = bool(left) and waited < KILL_TIMEOUT
        if left and not self._leftovers:
            self._print(f"restarting the script, although processes of its previous run can't be killed: {left}")
        return not self._leftovers

    def _wait(self) -> None:
        due = IDLE_INTERVAL if self._fork_at is None else max(0.0, self._fork_at - time.monotonic())
        self._watched.wait(due if due > 0 else POLL_INTERVAL if self._leftovers else IDLE_INTERVAL)

    # --- signals -------------------------------------------------------------------------------------------

    def _note_signal(self, signum: int, _frame: FrameType | None) -> None:
        self._signals.append(signum)

    def _forward_signals(self) -> None:
        with contextlib.suppress(BlockingIOError):
            os.read(self._woken, 4_096)
        while self._signals:
            signum = self._signals.pop(0)
            if signum in (signal.SIGTERM, signal.SIGINT):
                self._make_final()
                if self._child is None:
                    self._exit(128 + signum)
                self._writer.begin()
            self._signal_child(signum)

    def _signal_child(self, signum: int) -> None:
        """Sends a signal to the child.

        Only SIGKILL also goes to its descendants, because the child may still need them to handle other signals.
        """
        if self._child is not None:
            with contextlib.suppress(ProcessLookupError):
                (os.killpg if signum == signal.SIGKILL else os.kill)(self._child.pid, signum)
            if signum == signal.SIGKILL:
                marks.kill_marked(self._mark)

    def _make_final(self) -> None:
        self._is_final = True
        self._tell("last")

    # --- the TCPStore's service ----------------------------------------------------------------------------

    def _store_ready(self) -> None:
        self._store_serves = True
        self._store_is_new = self._store.starts > 1
        self._tell_store()

    def _tell_store(self) -> None:
        if self._store_serves and self._store.starts and self._agent_address:
            self._tell("store_again" if self._store_is_new else "store")
            self._store_is_new = False

    # --- the local agent -----------------------------------------------------------------------------------

    def _start_local_agent(self) -> None:
        place = self._place
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._local_agent_starts += 1
        self._agent_address = ""
        self._next_incarnation = self._next_incarnation or secrets.token_hex(8)
        # If the child has ended, "ended" follows, and the new local agent names the next incarnation.
        incarnation = self._child.incarnation if self._child else self._ended.get("incarnation", self._next_incarnation)
        settings = {
            "launch": {
                "job": place.job,
                "rank": place.rank,
                "world_size": place.world_size,
                "generation": place.generation,
                "master_addr": place.master_addr,
                "master_port": place.master_port,
                "store_port": place.master_port + names.STORE_OFFSET,
                "join_timeout": max(self._restart_delay, MAX_RESTART_DELAY) + JOIN_MARGIN,
                "incarnation": incarnation,
            },
            "host": place.host,
            "hosted": place.hosted,
            "lighthouse": place.lighthouse,
            "events": place.events,
            "serves": self._local_agent_starts if place.serves else 0,
            "store_ready": self._store_serves,
            "again": self._local_agent_starts > 1,
            "directory": self._directory,
        }
        self._code.restore()
        command = ["seamarkd.agent.companion", str(theirs.fileno()), json.dumps(settings)]
        self._local_agent = Service(command, inherit=(theirs.fileno(),))
        theirs.close()
        self._socket = ours
        self._watched.add(ours.fileno(), self._receive)
        if self._local_agent_starts == 1:
            self._fork_at = time.monotonic()

    def _tell(self, what: str, fds: tuple[int, ...] = (), **fields: object) -> None:
        if self._socket is None or not self._agent_address:
            return
        with contextlib.suppress(BrokenPipeError, ConnectionResetError):
            socket.send_fds(self._socket, [json.dumps({"is": what} | fields).encode()], fds)

    def _receive(self) -> None:
        assert self._socket is not None
        try:
            packet = self._socket.recv(_PACKET)
        except ConnectionResetError:
            packet = b""
        if not packet:
            self._local_agent_ended()
            return
        message = json.loads(packet)
        match message["is"]:
            case "door":
                self._agent_address, self._directory = message["address"], message["directory"]
                self._code.copy_to(self._directory)
                self._tell_all()
            case "start":
                self._next_incarnation = message["incarnation"]
            case "completed":
                self._completed = message["yes"]
            case "stopped":
                self._job_exit_code = message["code"]
                if self._child is None:
                    self._depart()
            case "over":
                if self._departing:
                    self._exit(self._exit_code)
            case "alone":
                self._print(message["why"])
                self._end_now(1)

    def _tell_all(self) -> None:
        """Tell a new local agent what happened before it started."""
        self._tell_store()
        if self._child is not None:
            self._tell_started(self._child)
        if self._is_final:
            self._tell("last")
        if self._ended:
            self._tell("ended", **self._ended)
        if self._departing:
            self._tell("gone")

    def _local_agent_ended(self) -> None:
        assert self._socket is not None
        assert self._local_agent is not None
        self._watched.remove(self._socket.fileno())
        self._socket.close()
        self._socket = None
        self._local_agent.end(END_TIMEOUT)
        code = self._local_agent.process.returncode
        self._local_agent = None
        if not self._agent_address:
            # It ended before it served, and has printed the reason.
            self._end_now(code if code > 0 else 1)
            return
        self._print(f"the companion process has ended ({_described(code)}): starting another one")
        self._start_local_agent()

    # --- the child -----------------------------------------------------------------------------------------

    def _fork(self) -> bool:
        """Start the next child; True in the child itself."""
        self._fork_at = None
        self._completed = False
        self._ended = {}
        incarnation, self._next_incarnation = self._next_incarnation, ""
        if self._restarts_left is not None and self._restarts_left <= 0:
            self._make_final()
        self._code.restore()
        page = progress.create()
        parent = os.getpid()
        sys.stdout.flush()
        sys.stderr.flush()
        born = time.monotonic()
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, FORWARDED)
        pid = os.fork()
        if pid == 0:
            self._become_child(parent, incarnation, page)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        if pid == 0:
            return True
        with contextlib.suppress(PermissionError, ProcessLookupError):
            os.setpgid(pid, pid)
        child = self._child = _Child(incarnation, pid, pidfd_open(pid), page, born)
        self._watched.add(child.pidfd, self._child_ended)
        self._tell_started(child)
        return False

    def _tell_started(self, child: _Child) -> None:
        fds = (child.page, child.pidfd)
        self._tell("started", fds, incarnation=child.incarnation, pid=child.pid, at=child.born)

    def _become_child(self, parent: int, incarnation: str, page: int) -> None:
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
        with contextlib.suppress(OSError, ValueError):
            # Without the mark, because an administrator has set that limit, the process group is what can be found.
            marks.put_mark(os.getpid(), self._mark)
        if os.getppid() != parent:
            os._exit(1)
        signal.set_wakeup_fd(self._wakeup_fd)
        for signum, handler in self._handlers.items():
            signal.signal(signum, handler)
        with contextlib.suppress(PermissionError):
            os.setpgid(0, 0)
        for fd in (self._woken, self._wake):
            os.close(fd)
        if self._socket is not None:
            self._socket.close()
        if self._local_agent is not None:
            self._local_agent.forget()
        self._store.forget()
        place = self._place
        place.export()
        self._code.begin_child()
        os.environ |= {
            names.ADDRESS: self._agent_address,
            names.JOB: place.job,
            names.MEMBER: place.member,
            names.INCARNATION: incarnation,
            names.GENERATION: str(place.generation),
            names.NODE: socket.gethostname(),
            names.STORE: f"{os.environ['MASTER_ADDR']}:{place.master_port + names.STORE_OFFSET}",
            names.ALONE: "1",
            names.LIGHTHOUSE_ADDRESS: place.lighthouse,
            names.LIGHTHOUSE_EVENTS: place.events,
            progress.PROGRESS_FD: str(page),
        }
        if place.hosted:
            os.environ[names.JOB_LIGHTHOUSE] = place.lighthouse
        os.environ.pop(names.MEMORY_FD, None)
        if self._memory is not None:
            os.environ[names.MEMORY_FD] = str(self._memory)
            keep_in_this_process(self._memory)

    def _child_ended(self) -> None:
        child = self._child
        assert child is not None
        self._watched.remove(child.pidfd)
        end = pidfd_wait(child.pidfd, os.WEXITED | os.WNOWAIT)
        if end is None or (end.si_code, end.si_status) != (os.CLD_EXITED, 0):
            # Kill what the child started, before it is reaped and its process group number can be reused. A child that
            # succeeded may have left a process in the background on purpose.
            self._signal_child(signal.SIGKILL)
        _, waited = os.waitpid(child.pid, 0)
        status = os.waitstatus_to_exitcode(waited)
        self._exit_code = status if status >= 0 else 128 - status
        discarded, trained = _read_page(child.page)
        rejected_arguments = status == USAGE_EXIT_CODE and not trained
        self._child = None
        lived = time.monotonic() - child.born
        self._lives = self._lives.after(lived)
        finished = self._is_final or self._completed or self._job_exit_code is not None or discarded
        over = finished or rejected_arguments or status in self._clean_exit_codes or self._lives.too_many
        if over:
            self._make_final()
        self._ended = {"incarnation": child.incarnation, "status": status, "discarded": discarded}
        self._ended["at"] = time.monotonic()
        self._tell("ended", **self._ended)
        os.close(child.pidfd)
        os.close(child.page)
        if over:
            if self._lives.too_many and status not in self._clean_exit_codes:
                self._print(f"{_described(status)}; giving up after {MAX_SHORT_LIVES} consecutive early exits")
            self._depart()
            return
        if self._restarts_left is not None:
            self._restarts_left -= 1
        delay = self._lives.delay(self._restart_delay)
        self._fork_at = time.monotonic() + delay
        self._print(f"{_described(status)} after {lived:.1f} s: starting again in {delay:g} s")

    # --- the end -------------------------------------------------------------------------------------------

    def _depart(self) -> None:
        """End after the last child. If this rank hosts lighthouse and store, first wait for the end of the job."""
        if self._job_exit_code is not None:
            self._exit_code = self._job_exit_code
        self._writer.finish(has_succeeded=self._exit_code == 0)
        if not self._place.serves:
            self._exit(self._exit_code)
        self._departing = True
        self._fork_at = None
        self._tell("gone")

    def _end_now(self, code: int) -> None:
        """Terminates the child and exits the monitor with ``code``, because the job can't continue."""
        self._is_final = True
        if self._child is not None:
            self._signal_child(signal.SIGTERM)
            end = select.poll()
            end.register(self._child.pidfd, select.POLLIN)
            end.poll(END_GRACE * 1_000)
            self._signal_child(signal.SIGKILL)
            os.waitpid(self._child.pid, 0)
        self._exit(code)

    def _exit(self, code: int) -> NoReturn:
        self._writer.finish(has_succeeded=code == 0)
        if self._socket is not None:
            self._socket.close()
        if self._local_agent is not None:
            self._local_agent.end(END_TIMEOUT)
        if self._directory:
            # The local agent removes it, unless it was killed.
            shutil.rmtree(self._directory, ignore_errors=True)
        self._store.end()
        write_exit_code(self._exit_code_directory, code)
        sys.stdout.flush()
        sys.stderr.flush()
        # Not by an exception: the script's exit handlers belong to the child.
        os._exit(code)

    def _print(self, sentence: str) -> None:
        place = self._place
        sys.stderr.write(f"seamark: job {place.job}, rank {place.rank}: {sentence}\n")
        sys.stderr.flush()


def _read_page(page: int) -> tuple[bool, bool]:
    """Whether the rank assignment dropped the child, and whether it had entered the wrapper or called ``ping()``."""
    with contextlib.closing(progress.ProgressPage(page)) as reader:
        return reader.discarded, reader.wrapped or reader.pings > 0


def _described(status: int) -> str:
    return f"exit code {status}" if status >= 0 else f"ended by signal {-status} ({signal.strsignal(-status)})"
