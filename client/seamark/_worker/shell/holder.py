"""``python -m seamark._worker.shell.holder LISTENER``: the parent of a command's shell, which outlives the workers.

It copies the shell's output to the log of the present worker, and gives that worker the shell's exit status. While
there is no worker, it lets the stand-ins wait.
"""

from __future__ import annotations

import contextlib
import os
import select
import signal
import socket
import subprocess
import sys
from collections.abc import Collection, Mapping
from dataclasses import dataclass

from seamark._base import marks
from seamark._base.proc import parent_pid
from seamark._base.system_calls import pidfd_open
from seamark._worker.shell.link import (
    EndWorker,
    HolderLink,
    ProgramBegan,
    ProgramEnded,
    ProgramTurn,
    RankJoined,
    RunShell,
    WorkerArrived,
)

NOT_FOUND = 127
"""The exit code if the command can't be run, which matches a shell's "command not found"."""
PLACE_IN_JOB = ("NODE_RANK", "NNODES", "MASTER_ADDR", "MASTER_PORT", "CUDA_VISIBLE_DEVICES")
"""The variables from which a shell computes arguments. If one changes, the shell has to run again."""
PIPE_BYTES = 1 << 20


@dataclass
class ShellProgram:
    """A Python program that the shell has started, and whose stand-in is connected.

    Attributes:
        can_restart: whether it finds the same input, and the same servers, in another turn.
        worker: the pid of the worker of its latest turn.
        first_set: the number of its first rank set, or 0 if it has never trained.
        trains: whether it has begun to train in its latest turn.
        is_waiting: whether it waits for a turn.
    """

    can_restart: bool
    worker: int = 0
    first_set: int = 0
    trains: bool = False
    is_waiting: bool = True


def set_to_continue(programs: Collection[ShellProgram], changed: Collection[str]) -> int:
    """Returns the number of the rank set at which a shell can go on, or 0 if the command has to run again.

    Args:
        programs: the Python programs that the failure has ended.
        changed: the environment variables in which the new worker differs from the first.
    """
    numbers = [program.first_set for program in programs if program.first_set]
    is_same_place = not any(name in changed for name in PLACE_IN_JOB)
    can_restart = all(program.can_restart for program in programs)
    return numbers[0] if len(numbers) == 1 and is_same_place and can_restart else 0


def changes_between(old: Mapping[str, str], new: Mapping[str, str]) -> dict[str, str | None]:
    """Returns the variables whose values differ, with None for those that ``new`` lacks."""
    return {name: new.get(name) for name in old.keys() | new.keys() if old.get(name) != new.get(name)}


class ShellHolder:
    """Serves the workers, stand-ins and ranks that connect to ``listener``."""

    def __init__(self, listener: socket.socket) -> None:
        self._listener = listener
        self._links: set[HolderLink] = set()
        self._programs: dict[HolderLink, ShellProgram] = {}
        self._worker: HolderLink | None = None
        self._first: WorkerArrived | None = None
        self._changes: dict[str, str | None] = {}
        self._shell: subprocess.Popen[bytes] | None = None
        self._keeper = parent_pid(os.getppid())
        # Each of these descriptors is None once its process or its pipe has ended.
        self._keeper_end: int | None = pidfd_open(self._keeper)
        self._shell_end: int | None = None
        self._output: int | None = None
        self._sigterms, self._note_sigterm = os.pipe()
        self._is_job_ending = False

    @property
    def _has_succeeded(self) -> bool:
        """Whether the shell has exited with 0. The programs that it has left in the background then go on."""
        return self._shell is not None and self._shell.returncode == 0

    def serve(self) -> None:
        """Returns when the shell has exited, and all its output is in the log."""
        while self._shell is None or self._shell_end is not None or self._output is not None:
            ready = self._wait()
            if self._output in ready:
                self._copy_output()
            for link in [link for link in self._links if link.fileno() in ready]:
                self._read(link)
            if self._shell_end in ready:
                self._report_end()
            if self._listener.fileno() in ready:
                with contextlib.suppress(OSError):
                    self._links.add(HolderLink(self._listener.accept()[0]))
            if self._sigterms in ready:
                os.read(self._sigterms, PIPE_BYTES)
                self._is_job_ending = True
            self._give_turns()
            if self._keeper_end in ready:
                self._keeper_end = None
            if self._keeper_end is None and self._worker is None and not self._has_succeeded:
                # Only the fork server that is their ancestor would end these processes with the job.
                mark = marks.mark_on(os.getpid())
                marks.put_mark(os.getpid(), 0)
                marks.kill_marked(mark)
                return

    def _wait(self) -> set[int]:
        events = select.poll()
        for source in (self._listener, *self._links, self._sigterms, self._keeper_end, self._shell_end, self._output):
            if source is not None:
                events.register(source, select.POLLIN)
        return {descriptor for descriptor, _ in events.poll()}

    def _read(self, link: HolderLink) -> None:
        try:
            match message := link.receive():
                case WorkerArrived():
                    self._first = self._first or message
                    self._changes = changes_between(self._first.environ, message.environ)
                    link.send(set_to_continue(self._programs.values(), self._changes) if self._shell_end else 0)
                case RunShell():
                    self._run_shell(link)
                case ProgramBegan():
                    self._programs[link] = ShellProgram(message.can_restart)
                case RankJoined():
                    self._note_training(message)
                    link.send(None)
                case ProgramEnded():
                    self._end_program(link, message.status)
        except OSError:
            self._drop(link)

    def _drop(self, link: HolderLink) -> None:
        link.close()
        self._links.discard(link)
        self._programs.pop(link, None)
        if link is self._worker:
            self._worker = None

    def _run_shell(self, worker: HolderLink) -> None:
        self._worker = worker
        log = os.open(f"/proc/{worker.pid}/fd/1", os.O_WRONLY | os.O_APPEND)
        os.dup2(log, 1)
        os.dup2(log, 2)
        os.close(log)
        if self._shell is None:
            self._shell = self._start_shell(worker)
        worker.send(self._shell.pid)

    def _start_shell(self, worker: HolderLink) -> subprocess.Popen[bytes]:
        assert self._first is not None
        command, environ = self._first
        self._output, writing = os.pipe()
        try:
            shell = subprocess.Popen(command, env=environ, stdout=writing, stderr=writing, process_group=0)
        except OSError as error:
            print(f"seamark: can't run {command[0]}: {error.strerror}", file=sys.stderr, flush=True)
            worker.send(EndWorker(NOT_FOUND))
            sys.exit()
        os.close(writing)
        os.set_blocking(self._output, False)
        self._shell_end = pidfd_open(shell.pid)
        # The shell's last words must reach the log. This comes after its start, or it would ignore them too.
        for number in (signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
            signal.signal(number, signal.SIG_IGN)
        # The fork server sends it only at the job's end.
        signal.signal(signal.SIGTERM, lambda *_: os.write(self._note_sigterm, b"1"))
        return shell

    def _copy_output(self) -> None:
        if self._output is None:
            return
        # Nothing may be there to read, and a full disk must not stop the command.
        with contextlib.suppress(OSError):
            data = os.read(self._output, PIPE_BYTES)
            if not data:
                self._output = None
            while data:
                data = data[os.write(1, data) :]

    def _report_end(self) -> None:
        assert self._shell is not None
        self._shell_end = None
        self._copy_output()
        self._end_worker(self._shell.wait())

    def _end_worker(self, status: int) -> None:
        if self._worker is not None:
            with contextlib.suppress(OSError):
                self._worker.send(EndWorker(status))
            self._worker = None

    def _give_turns(self) -> None:
        waiting = {link: program for link, program in self._programs.items() if program.is_waiting}
        for link, program in waiting.items():
            if self._is_job_ending or self._has_succeeded:
                # No worker comes any more, and the shell may have a trap to run.
                del self._programs[link]
                with contextlib.suppress(OSError):
                    link.send(None)
            # Without a mark, the worker has just ended.
            elif self._worker is not None and (mark := marks.mark_on(self._worker.pid)):
                program.worker = self._worker.pid
                program.is_waiting = False
                program.trains = False
                with contextlib.suppress(OSError):
                    link.send(ProgramTurn(program.worker, mark, self._changes, program.first_set > 0))

    def _note_training(self, rank: RankJoined) -> None:
        for link, program in self._programs.items():
            if link.pid == rank.stand_in and not program.trains:
                program.trains = True
                program.first_set = program.first_set or rank.number
                program.can_restart = program.can_restart and not self._has_daemons(program.worker)

    def _has_daemons(self, worker: int) -> bool:
        """Whether a program has left a process, as ``ray start`` does. A restart would end it for good."""
        mark = marks.mark_on(worker)
        others = (pid for pid, found in marks.marked().items() if found == mark and pid != worker)
        return any(parent_pid(pid) == self._keeper for pid in others)

    def _end_program(self, link: HolderLink, status: int) -> None:
        program = self._programs[link]
        program.is_waiting = True
        if self._worker is None or self._worker.pid != program.worker:
            return
        self._copy_output()
        if status and program.first_set and not program.trains:
            # It has failed on its way back to the training, which the shell must not take for done.
            self._end_worker(status)
            return
        try:
            answer = self._worker.ask(ProgramEnded(status, program.trains))
        except OSError:
            self._worker = None
            return
        del self._programs[link]
        link.send(answer)


if __name__ == "__main__":
    ShellHolder(socket.socket(fileno=int(sys.argv[1]))).serve()
