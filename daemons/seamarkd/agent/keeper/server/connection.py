"""The fork server's unix socket, and the connections of agents to it. A packet is one JSON object, with descriptors."""

from __future__ import annotations

import errno
import json
import os
import select
import socket
import stat
import struct
import time
from collections import deque
from collections.abc import Iterable, Sequence

from ..base.log import log_line
from ..base.requests import MAX_PACKET_BYTES, MAX_REQUEST_BYTES, Message, attached, parse

ACCEPT_RETRY_SECONDS = 0.5
"""Seconds to wait before retrying `accept` after running out of file descriptors."""


class Connection:
    """One connection, of the agent or of a process that has not said hello yet."""

    def __init__(self, sock: socket.socket) -> None:
        self.sock = sock
        self._unsent: deque[tuple[bytes, list[int]]] = deque()
        sock.setblocking(False)
        for option in (socket.SO_SNDBUF, socket.SO_RCVBUF):
            sock.setsockopt(socket.SOL_SOCKET, option, 2 * MAX_PACKET_BYTES)

    @property
    def backlog(self) -> bool:
        """Whether packets wait to be sent. Until they are sent, no request is read, so their number is bounded."""
        return bool(self._unsent)

    @property
    def events(self) -> int:
        return select.POLLOUT if self.backlog else select.POLLIN

    def receive(self) -> Message | None:
        """The next request; None if there is none yet.

        Raises:
            EOFError: the connection is closed.
            Refused: the packet is not a request.
        """
        self.flush()
        if self.backlog:
            return None
        try:
            packet, files, _, _ = socket.recv_fds(self.sock, MAX_PACKET_BYTES + 1, 1, socket.MSG_CMSG_CLOEXEC)
        except BlockingIOError:
            return None
        except ConnectionError:
            packet, files = b"", []
        try:
            if not packet:
                raise EOFError
            return parse(attached(files[0]), MAX_REQUEST_BYTES) if files else parse(packet)
        finally:
            close_all(files)

    def send(self, message: Message, fds: Sequence[int] = ()) -> None:
        # Duplicates: the caller may close its descriptors while the packet waits.
        duplicates: list[int] = []
        try:
            duplicates += map(os.dup, fds)
        except OSError:
            close_all(duplicates)
            raise
        self._unsent.append((json.dumps(message).encode(), duplicates))
        self.flush()

    def flush(self) -> None:
        while self._unsent:
            payload, fds = self._unsent[0]
            try:
                socket.send_fds(self.sock, [payload], fds)
            except BlockingIOError:
                return
            except OSError as error:
                # If the agent is gone, `receive` reports it.
                if error.errno not in (errno.EPIPE, errno.ECONNRESET, errno.ENOTCONN, errno.EBADF):
                    log_line(f"dropped a message to the agent: {error.strerror}")
            self._unsent.popleft()
            close_all(fds)

    def close(self) -> None:
        for _, fds in self._unsent:
            close_all(fds)
        self._unsent.clear()
        self.sock.close()


def close_all(fds: Iterable[int]) -> None:
    for fd in fds:
        os.close(fd)


class Listener:
    """The socket that agents connect to."""

    def __init__(self, sock: socket.socket) -> None:
        self.sock = sock
        self._retry_at = 0.0

    def pause(self, now: float) -> float:
        """Seconds until the next connection may be accepted."""
        return max(0.0, self._retry_at - now)

    def accept(self) -> Connection | None:
        """The next connection, unless the system refuses or it comes from another user."""
        try:
            sock, _ = self.sock.accept()
        except OSError as error:
            # The connection stays in the queue, so the socket stays readable.
            self._retry_at = time.monotonic() + ACCEPT_RETRY_SECONDS
            log_line(f"can't accept a connection: {error.strerror}: raise the limit of open files (ulimit -n)")
            return None
        _, uid = peer(sock)
        if uid not in (0, os.getuid()):
            log_line(f"refused a connection from user {uid}")
            sock.close()
            return None
        return Connection(sock)

    def restore(self) -> None:
        """Listen on the same path again if the socket was removed from there."""
        path = self.sock.getsockname()
        if leads_here(path):
            return
        try:
            sock = listen_again(path)
        except (CannotListenError, OSError) as error:
            log_line(f"the fork server's socket was removed, and agents can't connect: {error}")
            return
        log_line(f"{path} was removed: the fork server listens there again")
        self.sock.close()
        self.sock = sock


class CannotListenError(Exception):
    """Raised when the fork server can't listen on its socket. The message gives the reason."""


def listen(path: str) -> socket.socket:
    """Listen on a path. The socket of a dead fork server is removed from there.

    Raises:
        CannotListenError: another fork server answers there, or the system refuses.
    """
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    usual_umask = os.umask(0o177)
    try:
        if os.path.exists(path) and stat.S_ISSOCK(os.stat(path).st_mode):
            with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as other:
                if other.connect_ex(path) == 0:
                    raise CannotListenError(
                        f"another fork server answers on {path}: connect to it instead of starting one"
                    )
            os.unlink(path)
        sock.bind(path)
        sock.listen()
    except OSError as error:
        sock.close()
        raise CannotListenError(f"can't listen on {path}: {error.strerror or error}") from error
    except CannotListenError:
        sock.close()
        raise
    finally:
        os.umask(usual_umask)
    return sock


def listen_again(path: str) -> socket.socket:
    """Listen on a path that was removed. If its directory is gone too, it is created for this user alone.

    Raises:
        CannotListenError: as `listen`; or the directory can't be created, or belongs to another user.
    """
    directory = os.path.dirname(path)
    usual_umask = os.umask(0o077)
    try:
        os.makedirs(directory, exist_ok=True)
        owner = os.stat(directory).st_uid
    except OSError as error:
        raise CannotListenError(f"can't create {directory} again: {error.strerror}") from error
    finally:
        os.umask(usual_umask)
    if owner != os.geteuid():
        raise CannotListenError(f"can't listen on {path}: its directory belongs to user {owner}")
    return listen(path)


def leads_here(path: str) -> bool:
    """Whether a connection to this path reaches this process. True if there is no descriptor left to try it."""
    try:
        probe = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    except OSError:
        return True
    with probe:
        probe.setblocking(False)
        try:
            probe.connect(path)
        except BlockingIOError:
            # A process listens there, and its queue is full.
            return True
        except OSError:
            return False
        return peer(probe)[0] == os.getpid()


def peer(sock: socket.socket) -> tuple[int, int]:
    """Process id and user of the other end."""
    pid, uid, _ = struct.unpack("3i", sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
    return pid, uid
