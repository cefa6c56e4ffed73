"""The agent's end of a socket to a fork server: requests, their answers, and reports of exits.

The docstring of ``seamarkd.agent.keeper`` lists the messages.
"""

from __future__ import annotations

import array
import asyncio
import contextlib
import errno
import json
import socket
import subprocess
from collections import deque
from collections.abc import Callable, Iterator

from msgspec import convert

from seamark._base.system_calls import memfd_create
from seamarkd.agent.actions.keeper_answers import KeeperError, Packet, ProcessInfo, close_all, descriptors
from seamarkd.agent.keeper.base.requests import MAX_PACKET_BYTES, MAX_REQUEST_BYTES, Message

ATTACHED = b"{}"
"""The packet that carries the descriptor of a long request."""
_SPACE_FOR_TWO = socket.CMSG_SPACE(2 * array.array("i").itemsize)

Answers = asyncio.Queue[Packet]


class KeeperConnection:
    """An asyncio connection to a fork server that matches replies to requests.

    Args:
        sock: the connected socket.
        on_exited: called for each exit that the fork server reports. This can happen before the start of that process
            is answered, because both packets may arrive together.
        on_closed: called once with the reason when the connection is lost, but not after ``close``.
        child: the fork server, if this process has started it.
        on_gpu_wait: called with a sentence for the user when a long wait for GPU memory begins or ends.
    """

    superseded = False
    """Whether a later agent has taken over the fork server."""
    crashed = False
    """Whether the fork server ends because of an unexpected exception."""

    def __init__(
        self,
        sock: socket.socket,
        on_exited: Callable[[ProcessInfo], None],
        on_closed: Callable[[str], None],
        child: subprocess.Popen[bytes] | None = None,
        on_gpu_wait: Callable[[str], None] | None = None,
    ) -> None:
        self.socket = sock
        self.closed = asyncio.Event()
        self._child = child
        self._on_exited = on_exited
        self._on_closed = on_closed
        self._on_gpu_wait = on_gpu_wait
        self._loop = asyncio.get_running_loop()
        self._last_id = 0
        self._answers: dict[int, Answers] = {}
        self._unsent: deque[bytes] = deque()
        self._buffer = bytearray(MAX_PACKET_BYTES)
        self._why_closed = ""
        sock.setblocking(False)
        for option in (socket.SO_SNDBUF, socket.SO_RCVBUF):
            sock.setsockopt(socket.SOL_SOCKET, option, 2 * MAX_PACKET_BYTES)
        self._loop.add_reader(sock, self._receive)

    async def ask(self, request: Message, timeout: float) -> Packet:
        """Sends a request and returns its answer.

        Raises:
            KeeperError: the fork server refused, or did not answer within ``timeout`` seconds.
        """
        with self.request(request) as answers:
            return await next_answer(answers, request, timeout)

    @contextlib.contextmanager
    def request(self, request: Message) -> Iterator[Answers]:
        """Sends a request and yields a queue of its replies. Unread replies are dropped when the context exits."""
        if self._why_closed:
            raise KeeperError("closed", self._why_closed)
        self._last_id += 1
        request_id = self._last_id
        packet = json.dumps(request | {"id": request_id}).encode()
        if len(packet) > MAX_REQUEST_BYTES:
            sentence = (
                f"the job's environment and arguments take {len(packet):,} bytes, and {MAX_REQUEST_BYTES:,} are "
                "allowed: put them into a file"
            )
            raise KeeperError("too_large", sentence)
        answers = self._answers[request_id] = Answers()
        self._unsent.append(packet)
        self._send()
        try:
            yield answers
        finally:
            del self._answers[request_id]
            while not answers.empty():
                close_all(answers.get_nowait().fds)

    def expect_close(self) -> None:
        """Disables ``on_closed``, because the connection is about to be closed on purpose."""
        self._on_closed = lambda _: None

    def close(self) -> None:
        """Closes the connection. The fork server and its children keep running until its linger time expires."""
        self.expect_close()
        self._lose("the agent has closed the connection to the fork server")

    def _send(self) -> None:
        while self._unsent:
            try:
                _send_packet(self.socket, self._unsent[0])
            except BlockingIOError:
                self._loop.add_writer(self.socket, self._send)
                return
            except OSError as error:
                self._lose(f"can't write to the fork server: {error.strerror}")
                return
            self._unsent.popleft()
        self._loop.remove_writer(self.socket)

    def _receive(self) -> None:
        while not self._why_closed:
            try:
                size, ancillary, _, _ = self.socket.recvmsg_into(
                    [self._buffer], _SPACE_FOR_TWO, socket.MSG_CMSG_CLOEXEC
                )
            except BlockingIOError:
                return
            except OSError as error:
                self._lose(f"can't read from the fork server: {error.strerror}")
                return
            if size == 0:
                self._lose("the fork server closed the connection")
                return
            self._dispatch(Packet(json.loads(self._buffer[:size]), descriptors(ancillary)))

    def _dispatch(self, packet: Packet) -> None:
        message = packet.message
        if message["type"] == "exited":
            self._on_exited(convert(message, ProcessInfo))
        elif message["type"] == "gpu_wait":
            if self._on_gpu_wait is not None:
                self._on_gpu_wait(message["text"])
        elif message["type"] == "superseded":
            self.superseded = True
            self._lose(f"an agent of epoch {message['epoch']} has taken over the fork server")
        elif message.get("code") == "unexpected":
            self.crashed = True
            self._lose(f"{message['error']}; keeper.log, beside the logs of the ranks, has the traceback")
        elif message["id"] in self._answers:
            self._answers[message["id"]].put_nowait(packet)
        else:
            close_all(packet.fds)

    def _lose(self, why: str) -> None:
        if self._why_closed:
            return
        self._why_closed = why
        self.closed.set()
        self._loop.remove_reader(self.socket)
        self._loop.remove_writer(self.socket)
        self.socket.close()
        if self._child is not None:
            self._child.poll()
        for answers in self._answers.values():
            answers.put_nowait(Packet({"type": "error", "code": "closed", "error": why}, ()))
        self._on_closed(why)


async def next_answer(answers: Answers, request: Message, timeout: float) -> Packet:
    """Waits for the next answer to a request. Raises as ``KeeperConnection.ask``."""
    try:
        async with asyncio.timeout(timeout):
            packet = await answers.get()
    except TimeoutError:
        sentence = f"the fork server did not answer {request['type']!r} within {timeout:g} s"
        raise KeeperError("timeout", sentence) from None
    if packet.message["type"] == "error":
        raise KeeperError(packet.message["code"], packet.message["error"])
    return packet


def _send_packet(sock: socket.socket, packet: bytes) -> None:
    """Sends a packet. If it is too long for the kernel, it is sent as a file in memory."""
    if len(packet) <= MAX_PACKET_BYTES:
        try:
            sock.send(packet)
        except OSError as error:
            if error.errno != errno.EMSGSIZE:
                raise
        else:
            return
    with open(memfd_create("seamark-request"), "wb") as file:
        file.write(packet)
        file.flush()
        socket.send_fds(sock, [ATTACHED], [file.fileno()])
