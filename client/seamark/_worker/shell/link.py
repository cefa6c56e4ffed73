"""The messages to and from the holder of a shell, and the socket that carries them."""

from __future__ import annotations

import contextlib
import os
import pickle
import resource
import signal
import socket
import struct
from typing import Any, NamedTuple, NoReturn, Self

from seamark._base.environment import SHELL
from seamark._base.marks import put_mark

USER_SIGNALS = (signal.SIGUSR1, signal.SIGUSR2)
"""The signals that a job passes on only to a process that has a handler for them."""
PICKLE_PROTOCOL = 5
"""It is fixed, because the programs of a command may run in different versions of Python."""


class WorkerArrived(NamedTuple):
    """A new worker's first message. The answer is the number of the rank set at which the shell can go on, or 0."""

    command: list[str]
    environ: dict[str, str]


class RunShell(NamedTuple):
    """Tells the holder to start or continue the shell. The answer is the shell's pid."""


class EndWorker(NamedTuple):
    """Tells the worker to exit with ``status``."""

    status: int


class ProgramBegan(NamedTuple):
    """A stand-in's first message. The answer is a `ProgramTurn` once there is a worker; None if the job ends."""

    can_restart: bool


class ProgramTurn(NamedTuple):
    """Lets a program run under the present worker.

    Attributes:
        worker, mark: the worker's pid and mark.
        changes: the environment variables that differ from those of the first worker. None: the variable is not set.
        has_trained: whether the program was training under an earlier worker.
    """

    worker: int
    mark: int
    changes: dict[str, str | None]
    has_trained: bool

    def apply(self) -> None:
        """Gives this process the worker's environment variables."""
        for name, value in self.changes.items():
            if value is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = value


class ProgramEnded(NamedTuple):
    """The answer is None if the shell may see ``status``, and else the next `ProgramTurn`.

    The holder passes it on to the worker, which answers only if the agent has not ended it.
    """

    status: int
    has_trained: bool = False


class RankJoined(NamedTuple):
    """Says that the program of the stand-in with this pid trains in the rank set ``number``."""

    stand_in: int
    number: int


class HolderLink:
    """One end of a connection to the holder. Its methods raise an OSError if the other end is gone.

    Attributes:
        pid: the process at the other end.
    """

    def __init__(self, connection: socket.socket) -> None:
        self._socket = connection
        credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("iII"))
        self.pid, user, _ = struct.unpack("iII", credentials)
        # Every user can reach an abstract socket, and a pickle can run code.
        if user != os.geteuid():
            connection.close()
            raise PermissionError(f"the process at the other end belongs to user {user}")

    @classmethod
    def connect(cls, address: str) -> Self:
        """Connects to the abstract socket with this name."""
        with contextlib.ExitStack() as on_error:
            connection = on_error.enter_context(socket.socket(socket.AF_UNIX))
            connection.settimeout(None)
            connection.connect(f"\0{address}")
            on_error.pop_all()
        return cls(connection)

    def fileno(self) -> int:
        return self._socket.fileno()

    def close(self) -> None:
        self._socket.close()

    def send(self, message: object) -> None:
        data = pickle.dumps(message, PICKLE_PROTOCOL)
        self._socket.sendall(len(data).to_bytes(8) + data, socket.MSG_NOSIGNAL)

    def receive(self) -> Any:
        return pickle.loads(self._read(int.from_bytes(self._read(8))))

    def ask(self, message: object) -> Any:
        self.send(message)
        return self.receive()

    def _read(self, size: int) -> bytes:
        data = b""
        while len(data) < size:
            if not (more := self._socket.recv(size - len(data))):
                raise ConnectionResetError("the other end has closed the connection")
            data += more
        return data


def follow_worker() -> None:
    """Puts a program that the shell has started without a stand-in, as with ``python -I``, under the present worker."""
    if address := os.environ.pop(SHELL, ""):
        with contextlib.suppress(OSError, ValueError), contextlib.closing(HolderLink.connect(address)) as holder:
            if turn := holder.ask(ProgramBegan(can_restart=False)):
                turn.apply()
                put_mark(os.getpid(), turn.mark)


def exit_as(status: int) -> NoReturn:
    """Ends this process at once with the exit code ``status``, or by the signal ``-status``."""
    if status < 0:
        # The core file of this process would replace that of the one which has crashed.
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        if status != -signal.SIGKILL:
            signal.signal(-status, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [-status])
        signal.raise_signal(-status)
    os._exit(status & 0xFF)
