"""Sends a state from the memory of one replica group to another one that heals.

A `StateServer` offers the state of one quorum and step. `fetch_state` brings it over one TCP connection.

On the wire, with all numbers big-endian:

1. both prove their secret (``_base/proofs.py``);
2. the fetcher sends ``SMHQ``, the quorum id, the step, and how many seconds it waits;
3. the server sends ``SMHA``, 1 or 2, a length, and as many bytes. After a 2 they are an error message that says why
   there is no state. After a 1 they are the skeleton of the state (``encoding.py``);
4. the server sends the bytes of the tensors, in the order of the skeleton, which has their sizes.

The fetcher allocates each tensor when its bytes come. If the stream ends early or is invalid, it raises `HealingError`
and keeps nothing. There is no checksum and no encryption.
"""

from __future__ import annotations

import logging
import socket
import struct
import threading
import time
from collections.abc import Callable

import torch

from seamark._base.hostnames import is_loopback
from seamark._base.job_settings import REFUSE_RELAYS
from seamark._base.proofs import check_connection, warn_of_relay
from seamark._replicas.secret import CURE
from seamark._state.encoding import HEADER_LIMIT, memory_of, pack, unpack
from seamark._state.skeletons import HealingError

__all__ = ["HealingError", "StateServer", "fetch_state"]

HealingError.__module__ = __name__

REQUEST = struct.Struct(">4sQQd")
ANSWER = struct.Struct(">4sBQ")
ASKS, ANSWERS = b"SMHQ", b"SMHA"
STATE, REFUSED = 1, 2

SENTENCE_LIMIT = 16_384
"""Bytes of the longest refusal."""
TIMEOUT_LIMIT = 86_400.0
FETCHES_AT_ONCE = 16
REQUEST_TIMEOUT = 5.0
"""Seconds that a connected fetcher has for its proof and request, so that a silent one does not keep its place."""
CONNECT_TIMEOUT = 5.0
"""Seconds that a host has to accept a connection; one that has disappeared never does."""
GRACE = 1.0
"""Seconds that the server waits longer than the fetcher, so that the fetcher can report its own timeout."""
CHECK_INTERVAL = 0.25
"""Seconds between two checks whether the other side of a silent connection is still there."""
CLOSE_TIMEOUT = 10.0
"""Seconds that `StateServer.close` waits for a thread, because the user's `state_dict` may hang."""

_log = logging.getLogger(__name__)


def fetch_state(
    address: str,
    secret: Callable[[], bytes],
    *,
    quorum_id: int,
    step: int,
    timeout: float,
    gone: Callable[[], bool] = bool,
) -> object:
    """Fetch the state that a `StateServer` offers for this quorum and step; wait if there is no offer yet.

    Args:
        address: the server's ``HOST:PORT``.
        secret: returns the secret that the server has to prove.
        quorum_id: the quorum in which this replica group heals.
        step: the step of the state.
        timeout: seconds for connection, waiting and transfer together; at most a day.
        gone: whether the server's process was lost, or the state is not needed any more. Called repeatedly.

    Returns:
        The state, with its tensors on the CPU.

    Raises:
        HealingError: no server with the secret is there, it refused, or the transfer failed or took too long.
        ValueError: `timeout`, `quorum_id` or `step` is out of range.
    """
    if not 0 < timeout <= TIMEOUT_LIMIT:
        raise ValueError(f"timeout must be more than 0 and at most {TIMEOUT_LIMIT:g} seconds, not {timeout}")
    _check_key(quorum_id, step)
    deadline = time.monotonic() + timeout
    try:
        with _connection_to(address, timeout) as connection:
            stream = _Stream(connection, deadline, gone)
            _check_peer(stream, secret(), is_server=False)
            stream.send(REQUEST.pack(ASKS, quorum_id, step, stream.remaining()))
            return _receive_state(stream)
    except (HealingError, OSError) as error:
        why = f"it took longer than {timeout:g} s" if isinstance(error, TimeoutError) else _reason(error)
    # Raised outside of the handler: the traceback of the cause would keep the received tensors in memory.
    raise HealingError(f"The state of {_name_of((quorum_id, step))} could not be fetched from {address}: {why}.")


class StateServer:
    """Serves one state at a time, with a thread for each fetch and `FETCHES_AT_ONCE` threads at most.

    Don't change the tensors of the state between `offer` and `withdraw`: they are sent without a copy. The threads are
    daemons, so a process can end during a fetch.
    """

    def __init__(self, secret: Callable[[], bytes], host: str = "127.0.0.1") -> None:
        """Listen on a free port.

        Args:
            secret: returns the secret that a fetcher has to prove.
            host: the name or address by which other hosts reach this one.

        Raises:
            OSError: this host can't listen there.
        """
        self._secret = secret
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self._listener = socket.create_server((host, 0), family=family, backlog=128)
        port = self._listener.getsockname()[1]
        self.address = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        """The address for `fetch_state`: ``HOST:PORT``."""
        self._changed = threading.Condition()
        self._offered: _Offer | None = None
        self._withdrawn = (-1, -1)
        self._connections: set[socket.socket] = set()
        self._transfers: set[socket.socket] = set()
        self._free_places = threading.Semaphore(FETCHES_AT_ONCE)
        self._threads: list[threading.Thread] = []
        self._closed = False
        self._acceptor = threading.Thread(target=self._accept, name="seamark-healing", daemon=True)
        self._acceptor.start()

    def offer(self, quorum_id: int, step: int, state: Callable[[], object]) -> None:
        """Starts serving a state in place of the previous one. Transfers that are in progress continue.

        Args:
            quorum_id: the quorum in which the state is offered.
            step: the step of the state.
            state: returns the state. The thread of the first fetch calls it, once per offer. If it raises, or `pack`
                does, the error is logged and sent to the fetchers.

        Raises:
            ValueError: `quorum_id` or `step` is out of range.
            RuntimeError: the server is closed.
        """
        _check_key(quorum_id, step)
        with self._changed:
            if self._closed:
                raise RuntimeError(f"the state server at {self.address} is closed and offers nothing more")
            self._offered = _Offer((quorum_id, step), state)
            self._changed.notify_all()

    def withdraw(self, timeout: float) -> int:
        """Stops serving the state. After this returns, its tensors can be modified without corrupting a fetch.

        From now on a fetch of this state or an older one is refused. A fetch of a later one waits.

        Args:
            timeout: seconds that running transfers have to finish; then they are cut.

        Returns:
            How many transfers were cut.
        """
        deadline = time.monotonic() + timeout
        with self._changed:
            if self._offered is not None:
                self._withdrawn = max(self._withdrawn, self._offered.key)
                self._offered = None
            self._changed.notify_all()
            while self._transfers and (remaining := deadline - time.monotonic()) > 0:
                self._changed.wait(remaining)
            cut = len(self._transfers)
            for connection in self._transfers:
                _shut(connection)
            self._transfers.clear()
        if cut:
            _log.warning("Stopped serving the state: %d transfers that took longer than %g s were cut.", cut, timeout)
        return cut

    def close(self) -> None:
        """Cut all transfers and end the threads; a second call does nothing."""
        with self._changed:
            if not self._closed:
                self._closed = True
                self._offered = None
                _shut(self._listener)  # this wakes the acceptor
                for connection in self._connections:
                    _shut(connection)
                self._changed.notify_all()
        self._acceptor.join(CLOSE_TIMEOUT)
        for thread in self._threads:
            thread.join(CLOSE_TIMEOUT)
            if thread.is_alive():
                _log.warning("A fetch did not end within %g s: the state dict is still being prepared.", CLOSE_TIMEOUT)
        self._listener.close()

    def _accept(self) -> None:
        while True:
            self._free_places.acquire()
            try:
                connection, peer = self._listener.accept()
            except OSError as error:
                self._free_places.release()
                with self._changed:
                    if not self._closed:
                        _log.warning("The state server at %s cannot accept: %s.", self.address, error)
                        self._changed.wait(CHECK_INTERVAL)  # without a free descriptor, wait until a fetch ends
                    if self._closed:
                        return
                continue
            thread = threading.Thread(
                target=self._serve, args=(connection, f"{peer[0]}:{peer[1]}"), name="seamark-healing", daemon=True
            )
            with self._changed:
                self._connections.add(connection)
                if self._closed:
                    _shut(connection)
                self._threads = [other for other in self._threads if other.is_alive()]
                try:
                    thread.start()
                    self._threads.append(thread)
                except RuntimeError as error:
                    _log.warning("The state server at %s cannot serve %s: %s.", self.address, peer, error)
                    self._connections.discard(connection)
                    connection.close()
                    self._free_places.release()

    def _serve(self, connection: socket.socket, peer: str) -> None:
        try:
            self._answer(connection)
        except (OSError, RuntimeError) as error:  # torch raises RuntimeError if a copy to the CPU fails
            _log.warning("The fetch of the state by %s was not completed: %s.", peer, _reason(error))
        finally:
            with self._changed:
                self._connections.discard(connection)
                self._transfers.discard(connection)
                connection.close()  # under the lock, so that no thread shuts down a descriptor that is reused
                self._changed.notify_all()
            self._free_places.release()

    def _answer(self, connection: socket.socket) -> None:
        stream = _Stream(connection, time.monotonic() + REQUEST_TIMEOUT)
        _check_peer(stream, self._secret(), is_server=True)
        request = bytearray(REQUEST.size)
        stream.receive(memoryview(request))
        magic, quorum_id, step, timeout = REQUEST.unpack(request)
        if magic != ASKS or not 0 < timeout <= TIMEOUT_LIMIT:
            raise HealingError("its request was invalid")
        stream.deadline = time.monotonic() + timeout + GRACE
        offer = self._wait_for_offer(stream, (quorum_id, step))
        packed = offer if isinstance(offer, str) else offer.packed(stream)
        if isinstance(packed, str):
            sentence = packed.encode(errors="replace")[:SENTENCE_LIMIT]
            stream.send(ANSWER.pack(ANSWERS, REFUSED, len(sentence)) + sentence)
            return
        skeleton, tensors = packed
        stream.send(ANSWER.pack(ANSWERS, STATE, len(skeleton)))
        stream.send(skeleton)
        for tensor in tensors:
            if tensor.numel():
                stream.send(memory_of(tensor))

    def _wait_for_offer(self, stream: _Stream, key: tuple[int, int]) -> _Offer | str:
        """Waits for the requested state and registers the transfer. Returns the offer, or the reason for refusing."""
        with self._changed:
            while not self._closed:
                if self._offered is not None:
                    if self._offered.key != key:
                        return f"it offers {_name_of(self._offered.key)}"
                    self._transfers.add(stream.connection)
                    return self._offered
                if key <= self._withdrawn:
                    return f"it offers nothing now, and has withdrawn {_name_of(self._withdrawn)}"
                if stream.peer_left():
                    raise HealingError("it left before there was an offer")
                self._changed.wait(min(stream.remaining(), CHECK_INTERVAL))
        return "it is closing"


class _Offer:
    """A state on offer. It is made when the first fetcher asks for it."""

    def __init__(self, key: tuple[int, int], state: Callable[[], object]) -> None:
        self.key = key
        self._state = state
        self._lock = threading.Lock()
        self._packed: tuple[bytes, list[torch.Tensor]] | str | None = None

    def packed(self, stream: _Stream) -> tuple[bytes, list[torch.Tensor]] | str:
        """The state as `pack` returns it, or why it can't be sent."""
        if not self._lock.acquire(timeout=stream.remaining()):
            raise TimeoutError
        try:
            if self._packed is None:
                try:
                    self._packed = _packed_to_send(self._state())
                except Exception as error:  # the user's `state_dict` may raise anything
                    _log.exception("The state of %s cannot be sent.", _name_of(self.key))
                    self._packed = f"its state cannot be sent: {type(error).__name__}: {error}"
            return self._packed
        finally:
            self._lock.release()


def _packed_to_send(state: object) -> tuple[bytes, list[torch.Tensor]]:
    skeleton, tensors = pack(state)
    if len(skeleton) > HEADER_LIMIT:
        raise ValueError(
            f"the plain data of the state takes {len(skeleton)} bytes, {HEADER_LIMIT} are allowed: put what is large "
            "into tensors"
        )
    return skeleton, tensors


class _Stream:
    """A connection with one deadline for all its calls, in seconds of the monotonic clock.

    ``receive`` also ends when ``gone`` says that the other side was lost.
    """

    def __init__(self, connection: socket.socket, deadline: float, gone: Callable[[], bool] = bool) -> None:
        self.connection = connection
        self.deadline = deadline
        self._gone = gone

    def remaining(self) -> float:
        """Seconds to the deadline, more than 0.

        Raises:
            TimeoutError: the deadline has passed.
        """
        remaining = self.deadline - time.monotonic()
        if remaining <= 0:
            raise TimeoutError("the transfer exceeded the receiver's timeout")
        return remaining

    def send(self, data: bytes | memoryview) -> None:
        self.connection.settimeout(self.remaining())
        self.connection.sendall(data)

    def receive(self, into: memoryview) -> None:
        done = 0
        while done < len(into):
            if self._gone():
                raise HealingError("its process was lost meanwhile")
            self.connection.settimeout(min(self.remaining(), CHECK_INTERVAL))
            try:
                count = self.connection.recv_into(into[done:])
            except TimeoutError:
                continue
            if count == 0:
                raise HealingError("the connection ended too early")
            done += count

    def swap(self, message: bytes) -> bytes:
        """Sends a message, and returns as many bytes from the other side."""
        self.send(message)
        received = bytearray(len(message))
        self.receive(memoryview(received))
        return bytes(received)

    def peer_left(self) -> bool:
        """Whether the fetcher, which has sent its whole request, has closed the connection."""
        self.connection.setblocking(False)
        try:
            return not self.connection.recv(1, socket.MSG_PEEK)
        except BlockingIOError:
            return False


def _check_peer(stream: _Stream, secret: bytes, *, is_server: bool) -> None:
    """Raises a HealingError unless the other side has the secret, and is connected in a way that is allowed."""
    try:
        is_relayed = check_connection(stream.connection, secret, stream.swap, is_server=is_server)
    except PermissionError:
        raise HealingError(f"it does not have this replica group's secret: {CURE}") from None
    if not is_relayed:
        return
    # No NAT lies between two processes on the loopback interface.
    if is_loopback(stream.connection.getsockname()[0]) or REFUSE_RELAYS.read():
        raise HealingError("another process relays the connection (docs/operate/security.md)")
    warn_of_relay()


def _connection_to(address: str, timeout: float) -> socket.socket:
    host, _, port = address.rpartition(":")
    if host and port.isascii() and port.isdigit() and len(port) <= 5 and int(port) <= 65_535:
        try:
            return socket.create_connection((host.strip("[]"), int(port)), min(timeout, CONNECT_TIMEOUT))
        except TimeoutError:
            raise HealingError("its host does not answer") from None
        except ValueError:
            pass  # the name is not valid for any host
    raise HealingError("it is not HOST:PORT")


def _receive_state(stream: _Stream) -> object:
    answer = bytearray(ANSWER.size)
    stream.receive(memoryview(answer))
    magic, kind, length = ANSWER.unpack(answer)
    limit = {STATE: HEADER_LIMIT, REFUSED: SENTENCE_LIMIT}.get(kind, 0)
    if magic != ANSWERS or not 0 < length <= limit:
        raise HealingError("no state server answers there")
    header = bytearray(length)
    stream.receive(memoryview(header))
    if kind == REFUSED:
        raise HealingError(header.decode(errors="replace"))

    def fill(tensor: torch.Tensor) -> None:
        if not tensor.numel():
            return
        content = memory_of(tensor)
        stream.receive(content)
        if tensor.dtype is torch.bool and int(tensor.view(torch.uint8).max()) > 1:
            raise HealingError("a tensor of booleans has other values")

    return unpack(header, fill)


def _check_key(quorum_id: int, step: int) -> None:
    if not (0 <= quorum_id < 2**63 and 0 <= step < 2**63):
        raise ValueError(f"quorum_id and step must be 0 or more, not {quorum_id} and {step}")


def _name_of(key: tuple[int, int]) -> str:
    return f"quorum {key[0]} at step {key[1]}"


def _reason(error: Exception) -> str:
    if isinstance(error, ConnectionRefusedError):
        return "nothing listens there"
    if isinstance(error, ConnectionError):
        return "the connection was cut"
    return str(error)


def _shut(connection: socket.socket) -> None:
    try:
        connection.shutdown(socket.SHUT_RDWR)
    except OSError:
        return  # the other side closed it first
