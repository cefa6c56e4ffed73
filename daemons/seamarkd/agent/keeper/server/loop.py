"""The fork server's event loop: requests of the agent, exits of processes, and deadlines."""

from __future__ import annotations

import contextlib
import os
import select
import signal
import socket
import sys
import time
from collections.abc import Callable, Iterable

from ..base.log import log_line
from ..base.memory import MEMORY_NAME, announce_interrupt, empty
from ..base.processes import (
    ReservedDescriptor,
    Signal,
    command_of,
    descendants,
    descriptors,
    ignores,
    is_dying,
    is_fork,
    is_resource_tracker,
    kill,
    kill_group,
    lives,
    parent_of,
    send_signals,
    start_time,
)
from ..base.records import Record, Records, read_status
from ..base.requests import (
    Message,
    Refused,
    environment,
    explained,
    flag,
    integer,
    process_key,
    request_id,
    seconds,
    text,
)
from ..children.child_process import ForkedChild
from ..imports.preload import GPU_RUNTIME, Preloaded, has_gpu
from ..shared import logger_packages, marks, system_calls
from .cleanup import LEFTOVER_CHECK_SECONDS, STOP_CHECK_SECONDS, Alive, Stop, WaitingWorkers
from .connection import Connection, Listener
from .endings import Ending
from .launch import Launcher
from .slow_exits import LOOK_SECONDS, SlowExits

# With --linger, how long a new keeper waits for its first agent at least.
FIRST_AGENT_SECONDS = 60.0
LINGER_GRACE_SECONDS = 5.0
# The time from a start to the fork of the next standby processes. A fork takes a processor for milliseconds, and
# the workers that were just started need it more.
STANDBY_DELAY_SECONDS = 0.5


class Keeper:
    """The fork server's event loop. It serves only the agent with the highest epoch.

    Args:
        listener: where agents connect.
        launcher: starts the processes.
        preloaded: what the agent is told about the imported modules.
        linger: seconds to wait for another agent when one is gone; None: forever.
    """

    def __init__(self, listener: Listener, launcher: Launcher, preloaded: Preloaded, linger: float | None) -> None:
        self._listener = listener
        self._launcher = launcher
        self._writer = launcher.writer
        self._preloaded = preloaded
        self._linger = linger
        self._stop_without_agent_at = None if linger is None else time.monotonic() + max(linger, FIRST_AGENT_SECONDS)
        self._fork_standbys_at: float | None = None
        self._connections: dict[int, Connection] = {}
        self._agent: Connection | None = None
        self._epoch = 0
        self._records = Records()
        self._endings: dict[int, Ending] = {}
        """Workers in interpreter shutdown, by PID. Failed workers are no longer in the living records."""
        self._waiting = WaitingWorkers()
        self._slow_exits = SlowExits()
        self._reserved = ReservedDescriptor()
        self._stop: Stop | None = None
        self._stop_requests: list[tuple[Connection, int | None]] = []
        self._has_succeeded = False
        self._search_failed = False
        self._has_children = False
        self._signals: set[int] = set()
        self._wakeup, self._waker = socket.socketpair()
        self._wakeup.setblocking(False)
        self._waker.setblocking(False)
        self._requests: dict[str, Callable[[Connection, Message], ForkedChild | None]] = {
            "hello": self._on_hello,
            "start": self._on_start,
            "release": self._on_release,
            "signal": self._on_signal,
            "list": self._on_list,
            "acknowledge": self._on_acknowledge,
            "stop": self._on_stop,
            "writer": self._on_writer,
            "imports": self._on_imports,
            "warm": self._on_warm,
            "spares": self._on_spares,
        }

    @property
    def has_agent(self) -> bool:
        return self._agent is not None

    def serve(self) -> ForkedChild | None:
        """Run the event loop. Returns None after the final stop, or a `ForkedChild` in a forked child."""
        self._catch_signals()
        if not os.path.exists(self._listener.sock.getsockname()):
            # The socket was removed during the imports, perhaps before the agent could connect.
            signal.raise_signal(signal.SIGHUP)
        pid = os.getpid()
        try:
            return self._serve()
        except Exception as error:
            # Otherwise the agent would take this keeper for killed, and start one after the other.
            if self._agent is not None and os.getpid() == pid:
                sentence = f"unexpected error in the fork server: {type(error).__name__}: {error}"[:2000]
                self._agent.send({"type": "error", "id": None, "code": "unexpected", "error": sentence})
            raise

    def _serve(self) -> ForkedChild | None:
        while True:
            for fd in self._wait():
                if fd == self._listener.sock.fileno():
                    connection = self._listener.accept()
                    if connection is not None:
                        self._connections[connection.sock.fileno()] = connection
                elif fd == self._wakeup.fileno():
                    self._wakeup.recv(4096)
                elif fd in self._connections:
                    forked = self._answer(self._connections[fd])
                    if forked is not None:
                        return forked
            self._reap()
            now = time.monotonic()
            self._watch_endings(now)
            self._watch_slow_exits(now, self._unfinished_workers())
            if self._writer.tick(now):
                self._ask_for_time()
            self._run_ready_workers(now)
            signals, self._signals = self._signals, set()
            if signal.SIGHUP in signals:
                # The agent has found no socket.
                self._listener.restore()
            if signal.SIGTERM in signals:
                log_line("the fork server got SIGTERM, and stops the workers")
                # Slurm and systemd signal every process of a job, so the workers may be saving.
                self._begin_stop(now + self._writer.timeout, final=True)
            if self._stop_without_agent_at is not None and now >= self._stop_without_agent_at:
                self._stop_without_agent_at = None
                log_line("no agent has connected in time: the fork server stops the workers")
                self._begin_stop(now + LINGER_GRACE_SECONDS, final=True)
            if self._fork_standbys_at is not None and now >= self._fork_standbys_at:
                self._fork_standbys_at = None
                standby = self._launcher.fork_standbys()
                if standby is not None:
                    return standby
                # The first search after a fork is slow, because it copies the memory that it writes to. Done now, it
                # delays no replacement.
                self._find_leftovers()
            if self._stop is not None and self._advance_stop(self._stop, now):
                for connection in self._connections.values():
                    connection.sock.settimeout(1.0)
                    connection.flush()
                return None

    def close(self) -> None:
        """Close every descriptor in a forked child. The fork server still uses them, so nothing is shut down."""
        for sock in (self._listener.sock, self._wakeup, self._waker):
            sock.close()
        for connection in self._connections.values():
            connection.close()
        for record in self._records:
            record.close()
        self._launcher.close()
        self._reserved.close()

    def _catch_signals(self) -> None:
        # Workers inherit ignored signals, so none is ignored here. Python itself ignores the two excepted ones.
        for number in signal.valid_signals() - {signal.SIGPIPE, signal.SIGXFSZ}:
            if signal.getsignal(number) is signal.SIG_IGN:
                signal.signal(number, signal.SIG_DFL)
        signal.set_wakeup_fd(self._waker.fileno(), warn_on_full_buffer=False)
        # Slurm sends SIGUSR1 and SIGUSR2 to every process of a job, and means the ranks.
        for number in (signal.SIGCHLD, signal.SIGHUP, signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2):
            signal.signal(number, lambda number, _: self._signals.add(number))
        signal.pthread_sigmask(signal.SIG_SETMASK, ())

    def _wait(self) -> list[int]:
        """Wait for the next event or deadline. Returns the descriptors that are ready."""
        poll = select.poll()
        poll.register(self._wakeup, select.POLLIN)
        for fd, connection in self._connections.items():
            poll.register(fd, connection.events)
        now = time.monotonic()
        deadlines = (self._stop_without_agent_at, self._fork_standbys_at, self._writer.deadline)
        pauses = [at - now for at in deadlines if at is not None]
        pauses += [ending.deadline - now for ending in self._endings.values() if not ending.record.hung]
        if pause := self._listener.pause(now):
            pauses.append(pause)
        else:
            poll.register(self._listener.sock, select.POLLIN)
        if self._stop is not None:
            # Each check reads all of /proc, and the writer needs the processor more.
            is_slow = self._writer.is_awaited or self._slow_exits.is_slow
            pauses.append(STOP_CHECK_SECONDS if is_slow else self._stop.pause(now))
        if self._waiting.blocked:
            pauses.append(LEFTOVER_CHECK_SECONDS)
        if self._records.workers() and has_gpu():
            # No event says that a worker has begun to exit.
            pauses.append(LOOK_SECONDS)
        return [fd for fd, _ in poll.poll(max(0.0, min(pauses)) * 1000 if pauses else None)]

    def _answer(self, connection: Connection) -> ForkedChild | None:
        """Read and carry out the next request, if there is one."""
        request: Message = {}
        try:
            received = connection.receive()
            if received is None:
                return None
            request = received
            return self._carry_out(connection, request)
        except EOFError:
            self._drop(connection)
            return None
        except Refused as refusal:
            code, sentence = refusal.code, str(refusal)
        except OSError as error:
            code, sentence = "system", f"the system refused: {explained(error)}"
        connection.send({"type": "error", "id": request_id(request), "code": code, "error": sentence})
        return None

    def _carry_out(self, connection: Connection, request: Message) -> ForkedChild | None:
        kind = text(request, "type")
        if kind not in self._requests:
            raise Refused("unknown", f"the fork server doesn't know the request {kind[:80]!r}")
        if kind != "hello" and connection is not self._agent:
            raise Refused("hello_first", "the first request must be hello, with the agent's epoch")
        return self._requests[kind](connection, request)

    def _drop(self, connection: Connection) -> None:
        del self._connections[connection.sock.fileno()]
        connection.close()
        if connection is self._agent:
            self._agent = None
            # The next run waits only for a limited time until this fork server has ended.
            self._writer.is_unlimited = False
            if self._linger is not None:
                self._stop_without_agent_at = time.monotonic() + self._linger

    def _reap(self) -> None:
        while True:
            try:
                pid, status = os.waitpid(-1, os.WNOHANG)
            except ChildProcessError:
                self._has_children = False
                return
            self._has_children = True
            if pid == 0:
                return
            self._writer.reaped(pid, os.waitstatus_to_exitcode(status))
            if self._launcher.standbys.reaped(pid) and self._stop is None:
                self._fork_standbys_at = time.monotonic() + STANDBY_DELAY_SECONDS
            ending = self._endings.pop(pid, None)
            hung = ending if ending is not None and ending.record.hung else None
            if pid in self._records.living:
                code = os.waitstatus_to_exitcode(status) if hung is None else hung.status
                self._report_exit(pid, code, core=os.WIFSIGNALED(status) and os.WCOREDUMP(status))
            elif hung is not None:
                self._push_exit(hung.record)

    def _report_exit(self, pid: int, status: int, *, core: bool = False) -> None:
        record = self._records.living.pop(pid)
        record.ended(status, time.monotonic(), core=core)
        if status != 0:
            self._waiting.failed(record)
        self._push_exit(record)

    def _watch_endings(self, now: float) -> None:
        """Find the workers whose script is over, report those that have failed, and kill those that hang."""
        for pid, record in list(self._records.living.items()):
            if pid not in self._endings and (status := read_status(record.page)) is not None:
                self._endings[pid] = Ending(record, status, now)
                if status != 0:
                    self._report_exit(pid, status)
        for pid, ending in self._endings.items():
            if not ending.record.hung and now >= ending.deadline and ending.hangs():
                ending.explain(now)
                log_line(f"{ending.record.slot} {ending.record.hung}")
                send_signals([Signal(pid, signal.SIGKILL)])

    def _failed_endings(self) -> set[int]:
        """The process ids of workers whose failure was reported, and which still run their destructors."""
        return {pid for pid, ending in self._endings.items() if ending.status != 0 and not ending.record.hung}

    def _unfinished_workers(self) -> set[int]:
        """The process ids of the workers whose script has not succeeded, until they are reaped."""
        return (self._records.workers() - self._endings.keys()) | self._failed_endings()

    def _watch_slow_exits(self, now: float, pids: Iterable[int]) -> None:
        """On a host with GPUs, follows those of these processes that exit, and tells the user if that takes long."""
        if not has_gpu():
            return
        # Without a free descriptor, /proc can't be read.
        with contextlib.suppress(OSError):
            self._slow_exits.update(
                now, [pid for pid in {*pids, *self._slow_exits.pids} if is_dying(pid) and lives(pid)]
            )
        if sentence := self._slow_exits.news(now):
            log_line(sentence)
            if self._agent is not None:
                self._agent.send({"type": "gpu_wait", "text": sentence})

    def _push_exit(self, record: Record) -> None:
        if self._agent is not None:
            self._agent.send({"type": "exited", **record.describe()})

    def _run_ready_workers(self, now: float) -> None:
        """Let released workers run, as soon as earlier workers have left no processes."""
        if self._waiting.blocked and any(self._endings[pid].is_in_the_way() for pid in self._failed_endings()):
            self._waiting.postpone(now)
        elif self._waiting.blocked:
            leftovers = [pid for pid in self._find_leftovers() if pid not in self._failed_endings()]
            send_signals(self._waiting.signals(now, leftovers, self._time_to_finish))
            if not has_gpu():
                # A killed worker runs no code while the kernel frees its memory, so the next one need not wait for
                # that. With a GPU it must, because it needs the GPU memory of the killed one.
                leftovers = [pid for pid in leftovers if pid not in self._records.living]
            self._watch_slow_exits(now, leftovers)
            if not self._slow_exits.awaited(now) and self._waiting.unblock(now, leftovers) and leftovers:
                log_line(f"starting a worker although processes of the previous worker can't be killed: {leftovers}")
        for record in self._waiting.take_ready():
            record.open_gate()

    def _time_to_finish(self, pid: int) -> float:
        return self._launcher.logger_timeout if logger_packages.is_logger_command(command_of(pid)) else 0.0

    def _find_leftovers(self) -> list[int]:
        try:
            replaced = [record for record in self._records.living.values() if self._waiting.replaces(record)]
            healthy = {record.mark for record in replaced if not is_dying(record.pid)}
            return [pid for pid in self._waiting.leftovers(marks.marked(), healthy) if lives(pid)]
        except OSError as error:
            log_line(f"can't look for processes that earlier workers left behind: {error}")
            return []

    # -- requests ----------------------------------------------------------------------------------------

    def _on_hello(self, connection: Connection, request: Message) -> None:
        epoch = integer(request, "epoch", 0, 1 << 63)
        if epoch < self._epoch:
            sentence = f"an agent with the newer epoch {self._epoch} has connected since: epoch {epoch} is refused"
            raise Refused("old_epoch", sentence)
        if self._agent is not None and self._agent is not connection:
            self._agent.send({"type": "superseded", "epoch": epoch})
            self._drop(self._agent)
        self._agent, self._epoch, self._stop_without_agent_at = connection, epoch, None
        ready = {
            "pid": os.getpid(),
            "start_time": start_time(os.getpid()),
            "python": sys.version.split()[0],
            "modules": self._preloaded.modules,
            "forks": self._preloaded.reason is None,
            "culprit": self._preloaded.culprit,
            "reason": self._preloaded.reason,
            "release": self._launcher.code.release,
            "not_copied": self._launcher.code.error,
        }
        connection.send({"type": "ready", "id": request_id(request), **ready})
        for record in self._records:
            if record.status is not None:
                self._push_exit(record)

    def _on_start(self, connection: Connection, request: Message) -> ForkedChild | None:
        record = self._records.get(process_key(request))
        if record is None:
            if self._stop is not None:
                raise Refused("stopping", "the fork server is stopping, and starts no more processes")
            held = flag(request, "held")
            launched = self._launcher.launch(request, self._records)
            if isinstance(launched, ForkedChild):
                return launched
            record = launched
            if record.kind == "worker":
                self._waiting.add(record, time.monotonic(), released=not held)
            self._records.add(record)
            if not held:
                self._run_ready_workers(time.monotonic())
            self._fork_standbys_at = time.monotonic() + STANDBY_DELAY_SECONDS
        answer = {**record.describe(), "type": "started", "id": request_id(request)}
        connection.send(answer, [record.pidfd, record.page])
        return None

    def _on_release(self, connection: Connection, request: Message) -> None:
        self._waiting.release(self._records.of(request))
        connection.send({"type": "released", "id": request_id(request)})

    def _on_signal(self, connection: Connection, request: Message) -> None:
        record = self._records.of(request)
        number = integer(request, "signum", 1, signal.NSIG - 1)
        whole_group = flag(request, "group")
        if record.pid in self._endings and number != signal.SIGKILL:
            # It has no handlers any more, and would end before its files are complete.
            reached = 0
        elif record.status is None:
            if number == signal.SIGKILL and record.kind == "worker":
                self._waiting.failed(record)
            # The ranks of a launcher save at SIGTERM, and it might not pass that on.
            pids = (number == signal.SIGTERM and record.launched_ranks()) or [record.pid]
            reached = int(kill_group(record.pid, number)) if whole_group else sum(kill(pid, number) for pid in pids)
            if whole_group and self._launcher.shell_mark:
                send_signals(Signal(pid, number) for pid in self._programs_of_shell(record))
        elif whole_group:
            # The group's number may have been given to another group since, so signal only descendants of the keeper.
            members = [pid for pid, group in descendants(os.getpid()).items() if group == record.pid]
            reached = sum(kill(pid, number) for pid in members)
        else:
            reached = 0
        connection.send({"type": "signalled", "id": request_id(request), "reached": reached})

    def _programs_of_shell(self, record: Record) -> list[int]:
        """The processes of a worker that are in the process group of its shell instead of its own."""
        below = self._descendants() or {}
        groups = {below[pid] for pid in self._of_shell(below)}
        return [pid for pid, group in below.items() if group in groups and marks.mark_on(pid) == record.mark]

    def _of_shell(self, pids: Iterable[int]) -> set[int]:
        """Those of these processes that belong to a command's shell, and not to a worker."""
        mark = self._launcher.shell_mark
        return {pid for pid in pids if marks.mark_on(pid) == mark} if mark else set()

    def _on_list(self, connection: Connection, request: Message) -> None:
        for record in self._records:
            fds = [record.pidfd, record.page] if record.status is None else []
            connection.send({**record.describe(), "type": "known", "id": request_id(request)}, fds)
        connection.send({"type": "listed", "id": request_id(request), "count": len(self._records)})

    def _on_acknowledge(self, connection: Connection, request: Message) -> None:
        self._records.forget(self._records.of(request))
        connection.send({"type": "acknowledged", "id": request_id(request)})

    def _on_stop(self, connection: Connection, request: Message) -> None:
        if flag(request, "succeeded"):
            self._has_succeeded = True
            self._writer.succeed(time.monotonic())
        elif not flag(request, "save", True):
            self._writer.skip(time.monotonic())
        deadline = time.monotonic() + seconds(request, "grace")
        self._begin_stop(deadline, flag(request, "final", True), interrupt=flag(request, "interrupt"))
        if self._stop is not None and flag(request, "hasty"):
            self._stop.hasty = True
        self._stop_requests.append((connection, request_id(request)))

    def _on_writer(self, connection: Connection, request: Message) -> None:
        if "env" in request:
            self._writer.env = environment(request)
        elif "waiting" in request:
            self._writer.set_waiting(time.monotonic(), flag(request, "waiting"))
        elif "unlimited" in request:
            self._writer.is_unlimited = flag(request, "unlimited")
        elif flag(request, "skip"):
            self._writer.skip(time.monotonic())
        else:
            self._writer.begin_early(time.monotonic() + seconds(request, "grace"))
        connection.send({"type": "writer", "id": request_id(request)})

    def _on_imports(self, connection: Connection, request: Message) -> None:
        imports = self._launcher.imports()
        # They may be too long for a packet.
        with open(system_calls.memfd_create("seamark-imports"), "w") as file:
            file.write(imports or "")
            file.flush()
            connection.send({"type": "imports", "id": request_id(request)}, [] if imports is None else [file.fileno()])

    def _on_warm(self, connection: Connection, request: Message) -> None:
        if self._stop is not None:
            raise Refused("stopping", "the fork server is stopping, and starts no more processes")
        self._launcher.expect(request)
        self._fork_standbys_at = time.monotonic()
        connection.send({"type": "warming", "id": request_id(request)})

    def _on_spares(self, connection: Connection, request: Message) -> None:
        ready = self._fork_standbys_at is None and self._launcher.standbys.are_ready()
        connection.send({"type": "spares", "id": request_id(request), "ready": ready})

    # -- the stop ----------------------------------------------------------------------------------------

    def _begin_stop(self, deadline: float, final: bool, *, interrupt: bool = False) -> None:
        if final:
            self._writer.begin()
            self._launcher.standbys.end()
            self._slow_exits.end_job()
        if self._stop is None:
            self._fork_standbys_at = None
            # The stop ends all workers and their leftovers, so none of them waits any more.
            self._waiting = WaitingWorkers()
            self._search_failed = False
            self._stop = Stop(deadline, final, logger_timeout=self._launcher.logger_timeout)
            running = self._records.workers() - self._endings.keys()
            if interrupt and announce_interrupt(self._launcher.memory):
                send_signals(self._stop.interrupt(running, self._reached_by_interrupt(running)))
            else:
                send_signals(self._stop.first_signals(running, self._records.launched_ranks()))
        self._stop.hasten(deadline, final)

    def _reached_by_interrupt(self, workers: set[int]) -> list[int]:
        """The members of the workers' and the shell's groups that don't ignore SIGINT, and all launched ranks."""
        below = self._descendants() or {}
        # A worker passes the signal on to its shell. Without a worker, nothing reaches the shell.
        groups = workers | self._of_shell(below) if workers else set()
        members = [pid for pid, group in below.items() if group in groups]
        launched = [pid for ranks in self._records.launched_ranks().values() for pid in ranks]
        return [*(pid for pid in members if not ignores(pid, signal.SIGINT)), *launched]

    def _advance_stop(self, stop: Stop, now: float) -> bool:
        """Advance a stop in progress. Returns True once a final stop is complete and the fork server must exit."""
        stop.asked |= self._endings.keys()
        if stop.hasty:
            # Freeing torch takes seconds, during which a worker keeps its port, its GPU, and its peers waiting.
            done = [pid for pid in self._failed_endings() if not self._endings[pid].has_work_left()]
            send_signals([Signal(pid, signal.SIGKILL) for pid in done])
        # A restart waits for all that are in the way, because a new rank on another host could find an old one's store.
        # When the grace time is over, the others are killed too: their destructors would slow the new workers down.
        ends_all = stop.final or now >= stop.deadline
        awaited = {pid for pid in self._failed_endings() if ends_all or self._endings[pid].is_in_the_way()}
        below = self._descendants()
        if below is not None:
            # The standby processes stay for the restart that follows.
            ignored, spared = self._failed_endings() - awaited, self._launcher.standbys.pids() | self._writer.pids
            if not stop.final:
                ignored |= self._of_shell(below)
            if self._has_succeeded:
                ignored |= set(filter(self._outlives_success, below))
            below = {pid: group for pid, group in below.items() if pid not in ignored and not {pid, group} & spared}
            if (self._writer.pids or self._has_succeeded) and not (below or awaited or self._records.living):
                below = None
        workers, has_ranks = self._records.workers() | awaited, bool(self._records.launched_ranks())
        commands = {pid: command_of(pid) for pid in below or () if pid not in workers}
        cleaners = {pid for pid, command in commands.items() if is_resource_tracker(command)}
        loggers = {pid: parent_of(pid) for pid in commands if logger_packages.is_logger_command(commands[pid])}
        alive = Alive(workers, self._records.stores(), below, has_ranks, cleaners, loggers, self._of_shell(below or ()))
        self._watch_slow_exits(now, alive.pids(stores=False))
        is_over = stop.over(now, alive)
        if stop.final and (is_over or not alive.workers):
            self._writer.finish(now)
        holds_gpu = is_over and stop.final and bool(self._slow_exits.awaited(now))
        if holds_gpu:
            self._ask_for_time()
        if not is_over or holds_gpu or (stop.final and self._writer.is_awaited):
            send_signals(stop.signals(now, alive))
            return False
        unkillable = alive.pids(stores=stop.final) + sorted(self._writer.pids if stop.final else ())
        if not stop.final:
            # The next workers wait for these.
            unkillable = [pid for pid in unkillable if pid not in self._slow_exits.awaited(now)]
        if unkillable:
            log_line(f"gave up on processes that can't be killed: {unkillable}")
        for connection, request in self._stop_requests:
            connection.send({"type": "stopped", "id": request, "left": unkillable, "unsaved": self._writer.problem})
        self._stop_requests.clear()
        self._stop = None
        if self._has_succeeded and self._has_children:
            empty(self._launcher.memory)
        return stop.final

    def _outlives_success(self, pid: int) -> bool:
        """Whether a process is a program that the script has left running, such as an upload.

        As under torchrun, it goes on, unless it keeps a GPU from the next job. A shell's holder takes its output.
        """
        command = command_of(pid)
        # A process that exits shows neither a command nor descriptors.
        if not any(command) or pid in self._records.living or pid in self._endings:
            return False
        if is_resource_tracker(command) or logger_packages.is_logger_command(command):
            return False
        targets = descriptors(pid).values()
        has_memory = any(target.startswith(f"/memfd:{MEMORY_NAME}") for target in targets)
        is_fork_of_worker = has_memory and is_fork(pid) and parent_of(pid) == os.getpid()
        return not (is_fork_of_worker or any(target.startswith(GPU_RUNTIME) for target in targets))

    def _ask_for_time(self) -> None:
        """Starts the agent's time limit for the stop again."""
        for connection, request in self._stop_requests:
            connection.send({"type": "saving", "id": request})

    def _descendants(self) -> dict[int, int] | None:
        """Return the descendants for `Alive.all`, or only the recorded processes if /proc can't be scanned."""
        if not self._has_children:
            return None
        try:
            return self._reserved.descendants(os.getpid())
        except OSError as error:
            if not self._search_failed:
                self._search_failed = True
                log_line(f"can't look for processes that the workers left behind: {error}")
            return {pid: pid for pid in self._records.living}
