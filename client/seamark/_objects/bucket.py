"""Access to an S3, Google Cloud Storage or Azure bucket through the helper process in ``transfers``.

obstore must not run in a rank: it hangs in a process that was forked after the parent's first request, and the script's
DataLoader workers may use obstore too. Each request has its own socket, so threads and interrupts need no lock.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import select
import signal
import socket
import struct
import sys
import time
from collections.abc import Callable, Sequence

import msgspec

from seamark._base.environment import for_helper
from seamark._base.job_settings import BUCKET_TIMEOUT
from seamark._base.open_files import closing_from
from seamark._objects import outages
from seamark._objects.credentials import bucket_of, environment_for
from seamark._objects.store import BucketUnreachableError, Listing, ObjectStore, StoreError

HEAD = struct.Struct("<QQ")
"""The message header: the sizes of the JSON and of the data that follow it."""
SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
"""Signals blocked in the helper. Schedulers send them to every process of a job, but they are meant for the ranks."""
LONGEST_REQUEST, LONGEST_TRANSFER = 15.0, 600.0
"""The longest timeouts in seconds for one try of a small request, and of a large transfer."""
LARGE = 1 << 20
KEYS_PER_DELETE = 1_000
"""The most keys in one request to the transfer process, which has a deadline. Google deletes each key separately."""
RETRYING = "retrying"

_helpers: dict[str, socket.socket] = {}
"""The transfer process of each bucket."""
_sockets: list[socket.socket] = []
"""The sockets of all transfer processes. Two threads may each have started one for the same bucket."""
ERRORS = {"missing": FileNotFoundError, "exists": FileExistsError, "unreachable": BucketUnreachableError}
"""The exception for each kind of answer from the transfer process, if it is not a plain `StoreError`."""


class BucketRequest(msgspec.Struct):
    """A request to the transfer process.

    The reply has an error's name and message, both empty on success. If the request keeps failing for some seconds, a
    reply with the name `RETRYING` and the cause comes before it.
    """

    action: str
    url: str
    keys: list[str]
    patience: float
    timeout: float


class Bucket(ObjectStore):
    """An object store for an ``s3://``, ``gs://`` or ``az://`` URL."""

    def listing(self, folder: str = "") -> Listing:
        return msgspec.json.decode(self._begin("list", [folder])(), type=Listing)

    def begin_put(
        self, key: str, pieces: Sequence[bytes | memoryview], *, only_new: bool = False
    ) -> Callable[[], object]:
        return self._begin("create" if only_new else "write", [key], pieces)

    def begin_get(self, key: str, into: memoryview | None = None) -> Callable[[], bytearray | memoryview]:
        return self._begin("read", [key], into=into)

    def delete(self, keys: Sequence[str]) -> None:
        for batch in itertools.batched(keys, KEYS_PER_DELETE):
            self._begin("delete", batch)()

    def warn_of_service(self, key: str) -> None:
        """Tells the user if the service ignores conditional writes, or bills deleted objects.

        ``key`` is an existing object, which may be overwritten or deleted.
        """
        with contextlib.suppress(FileExistsError):
            self.put(key, only_new=True)
            outages.announce(
                f"the service of {bucket_of(self.location)} ignores conditional writes, so two jobs that start a run "
                "there at the same moment may delete each other's checkpoints. Start only one job per run at a time"
            )
        # A job does not depend on this answer, so it does not wait for a service that is busy.
        with contextlib.suppress(StoreError):
            if note := Bucket(self.location, 0.0)._begin("probe", [key])():
                outages.announce(bytes(note).decode())

    def _begin(
        self,
        action: str,
        keys: Sequence[str],
        pieces: Sequence[bytes | memoryview] = (),
        into: memoryview | None = None,
    ) -> Callable[[], bytearray | memoryview]:
        is_large = into is not None or sum(map(len, pieces)) > LARGE
        timeout = LONGEST_TRANSFER if is_large else LONGEST_REQUEST
        connection, failure = _Connection(bucket_of(self.location)), f"can't {action} objects in {self.location}"
        patience = BUCKET_TIMEOUT.read_or_default(os.environ) if self.patience is None else self.patience
        with contextlib.suppress(ConnectionError):  # the wait reports it
            send(connection.socket, BucketRequest(action, self.location, list(keys), patience, timeout), pieces)
        deadline = time.monotonic() + patience + 2 * timeout

        def next_reply() -> tuple[str, str, bytearray | memoryview]:
            try:
                while not has_input(connection.socket, 0.1):
                    if self.is_cancelled():
                        raise StoreError(f"{failure}: there is no answer")
                    if time.monotonic() > deadline:
                        raise BucketUnreachableError(f"{failure}: {outages.unreachable('there is no answer')}")
                answer, data = receive(connection.socket, into)
            except ConnectionError:
                raise StoreError(f"{failure}: the transfer process has exited") from None
            kind, text = msgspec.json.decode(answer)
            return kind, text, data

        def wait() -> bytearray | memoryview:
            kind, text, data = next_reply()
            if kind == RETRYING:
                self._announce(f"can't be reached: {text}. Seamark keeps trying for {patience:g} s ({BUCKET_TIMEOUT})")
                kind, text, data = next_reply()
                if kind not in ("failed", "unreachable"):
                    self._announce("can be reached again")
            if kind:
                raise ERRORS.get(kind, StoreError)(f"{failure}: {text}")
            return data

        return wait

    def _announce(self, news: str) -> None:
        if self.patience is None:
            # Without the folder, all ranks and requests have the same text, which the terminal shows once.
            outages.announce(f"the objects in {bucket_of(self.location)} {news}")


class _Connection:
    """The socket of one request. Once it is garbage collected, the transfer process stops retrying the request."""

    def __init__(self, bucket: str) -> None:
        self.socket, other = socket.socketpair()
        # The script may have set a default timeout.
        self.socket.settimeout(None)
        with other:
            try:
                socket.send_fds(_helpers[bucket], [b"."], [other.fileno()])
            except (KeyError, OSError):
                socket.send_fds(_start_helper(bucket), [b"."], [other.fileno()])

    def __del__(self) -> None:
        self.socket.close()


def prepare_access(url: str) -> None:
    """Starts the transfer process of a bucket with the present environment variables, and does not wait for it."""
    if bucket_of(url) not in _helpers:
        _start_helper(bucket_of(url))


def _start_helper(bucket: str) -> socket.socket:
    """Starts a bucket's transfer process and returns a socket connected to its stdin.

    The helper exits with this process, because its stdin is then closed.
    """
    (own, other), environ = socket.socketpair(), environment_for(bucket, os.environ)
    with other:
        os.posix_spawn(
            sys.executable,
            [sys.executable, "-P", "-m", "seamark._objects.transfers"],
            for_helper(environ),
            file_actions=[(os.POSIX_SPAWN_DUP2, other.fileno(), 0), *closing_from(3)],
            setsigmask=SIGNALS,
        )
    _helpers[bucket] = own
    _sockets.append(own)
    return own


def _leave_helpers() -> None:
    _helpers.clear()
    while _sockets:
        _sockets.pop().close()


os.register_at_fork(after_in_child=_leave_helpers)


def has_input(connection: socket.socket, seconds: float) -> bool:
    """Waits up to ``seconds``, and returns whether data has arrived or the peer has closed the connection."""
    (poll := select.poll()).register(connection, select.POLLIN)
    return bool(poll.poll(1_000 * seconds))


def send(connection: socket.socket, message: object, pieces: Sequence[bytes | memoryview] = ()) -> None:
    """Sends a message using write(2), by which the fork server tracks the progress of an emergency checkpoint."""
    text = msgspec.json.encode(message)
    with open(connection.fileno(), "wb", closefd=False) as file:
        file.writelines([HEAD.pack(len(text), sum(map(len, pieces))), text, *pieces])


def receive(connection: socket.socket, into: memoryview | None = None) -> tuple[bytes, bytearray | memoryview]:
    """Receives a message and returns its JSON and data. Raises a ConnectionError if it is truncated."""

    def filled(buffer: bytearray | memoryview) -> bytearray | memoryview:
        rest = memoryview(buffer)
        while rest:
            if not (count := connection.recv_into(rest, 0, socket.MSG_WAITALL)):
                raise ConnectionError
            rest = rest[count:]
        return buffer

    length, size = HEAD.unpack(filled(bytearray(HEAD.size)))
    return bytes(filled(bytearray(length))), filled(into if into is not None and len(into) == size else bytearray(size))
