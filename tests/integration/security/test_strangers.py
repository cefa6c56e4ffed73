"""A process without the job's secret reaches the store and the ports of two ranks. All of it is on loopback."""

from __future__ import annotations

import json
import os
import re
import signal
import socket
import struct
import subprocess
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, suppress

import pytest
import torch
import torch.distributed as dist

from support.checkout import PROGRAMS

PROGRAM = PROGRAMS / "copy_states.py"
LOOPBACK = "127.0.0.1"
ADDRESS = re.compile(rb"\x02\x00(..)\x7f\x00\x00\x01", re.DOTALL)
"""A ``sockaddr_in`` on loopback, as Gloo writes it into the store."""
ARRIVED = {rank: [f"the state of rank {1 - rank}"] * 4 for rank in range(2)}

Change = Callable[[bytes], bytes]


class Stranger:
    """Serves the job's store, and may replace each port that a rank finds there."""

    def __init__(self, stack: ExitStack) -> None:
        self.replace: Callable[[int], int] = lambda port: port
        self.seen = bytearray()
        """What has passed between the ranks through this process."""
        self._stack, self._threads = stack, []
        stack.callback(lambda: [thread.join() for thread in self._threads])
        listener = socket.create_server((LOOPBACK, 0))
        self.store_port = port = listener.getsockname()[1]
        # Before torch 2.8, only the older server takes a socket.
        server = {"master_listen_fd": listener.detach(), "use_libuv": torch.__version__ >= (2, 8)}
        self._store = dist.TCPStore(LOOPBACK, port, is_master=True, **server)
        self._port = self._relay([0], port, bytes, self._with_other_ports)

    def run(self, *secrets: str, **variables: str) -> dict[int, list[str]]:
        """By rank, what has arrived in each kind of exchange, or why it was refused."""
        command = [sys.executable, PROGRAM, str(self._port), *secrets]
        env = os.environ | {"GLOO_SOCKET_IFNAME": "lo"} | variables
        with subprocess.Popen(command, env=env, stdout=subprocess.PIPE, text=True, start_new_session=True) as ranks:
            try:
                lines = ranks.communicate(timeout=100)[0].splitlines()
            except BaseException:
                os.killpg(ranks.pid, signal.SIGKILL)
                raise
        return dict(json.loads(line) for line in lines if line.startswith(("[0,", "[1,")))

    def connect(self, port: int) -> socket.socket:
        return self._own(socket.create_connection((LOOPBACK, port)))

    def stand_between_ranks(self) -> None:
        """The ranks connect to this process, which passes on all that they say."""
        # Gloo compares two ports, low byte first, to decide which end connects. So the relay keeps that byte.
        self.replace = lambda port: self._relay(range(port + 256, 65_536, 256), port, self._noted, self._noted)

    def _relay(self, ports: Iterable[int], target: int, there: Change, back: Change) -> int:
        listener = self._own(socket.socket())
        for port in ports:
            with suppress(OSError):
                listener.bind((LOOPBACK, port))
                break
        listener.listen()

        def pass_on(source: socket.socket, to: socket.socket, change: Change) -> None:
            while data := source.recv(1 << 16):
                to.sendall(change(data))

        def accept() -> None:
            while True:
                client, server = self._own(listener.accept()[0]), self.connect(target)
                self._start(pass_on, client, server, there)
                self._start(pass_on, server, client, back)

        self._start(accept)
        return listener.getsockname()[1]

    def _noted(self, data: bytes) -> bytes:
        self.seen += data
        return data

    def _with_other_ports(self, data: bytes) -> bytes:
        return ADDRESS.sub(lambda at: at[0][:2] + self.replace(int.from_bytes(at[1])).to_bytes(2) + at[0][4:], data)

    def _own(self, made: socket.socket) -> socket.socket:
        def end() -> None:
            with made, suppress(OSError):
                made.shutdown(socket.SHUT_RDWR)

        self._stack.callback(end)
        return made

    def _start(self, work: Callable[..., None], *arguments: object) -> None:
        def until_closed() -> None:
            with suppress(OSError):
                work(*arguments)

        self._threads.append(thread := threading.Thread(target=until_closed))
        thread.start()


@pytest.fixture
def stranger() -> Iterator[Stranger]:
    with ExitStack() as stack:
        yield Stranger(stack)


def test_a_process_in_the_place_of_a_rank_gets_no_state_and_plants_none(stranger: Stranger) -> None:
    outcomes = stranger.run("secret", "other")
    assert ["the place of rank 1 does not have this job's secret" in text for text in outcomes[0]] == [True] * 4
    assert not [text for text in outcomes[1] if "the state of" in text]


def test_a_process_that_passes_on_the_proofs_of_two_ranks_can_be_refused(stranger: Stranger) -> None:
    stranger.stand_between_ranks()
    outcomes = stranger.run("secret", "secret", SEAMARK_REFUSE_RELAYS="1")
    assert ["does not end at another rank" in text for text in outcomes[0] + outcomes[1]] == [True] * 8
    assert stranger.seen
    assert b"the state of" not in stranger.seen


def test_ranks_behind_a_proxy_get_their_copies_and_one_warning(stranger: Stranger, capfd) -> None:
    stranger.stand_between_ranks()
    assert stranger.run("secret", "secret") == ARRIVED
    assert capfd.readouterr().err.count("That is normal behind NAT") == 1


def test_ranks_without_a_secret_get_their_copies_and_so_does_a_stranger(stranger: Stranger) -> None:
    stranger.stand_between_ranks()
    assert stranger.run("none", "none") == ARRIVED
    assert b"the state of rank 0" in stranger.seen


@pytest.mark.parametrize(
    "variables",
    [
        {},
        pytest.param({"GLOO_SOCKET_IFNAME": "lo,lo"}, marks=pytest.mark.long),
        pytest.param({"TORCH_GLOO_LAZY_INIT": "1"}, marks=pytest.mark.long),
        pytest.param({"TORCH_DISTRIBUTED_DEBUG": "DETAIL"}, marks=pytest.mark.long),
    ],
    ids=lambda variables: "".join(variables),
)
def test_rubbish_and_silence_on_the_store_and_on_new_groups_disturb_nothing(stranger: Stranger, variables) -> None:
    silent: list[socket.socket] = []

    def call(port: int) -> int:
        for rubbish in (b"", b"abc", b"GET / HTTP/1.1\r\n\r\n", b"\xff" * 4096):
            stays, leaves, resets = (stranger.connect(port) for _ in range(3))
            for connection in (stays, leaves, resets):
                connection.sendall(rubbish)
            resets.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            leaves.close()
            resets.close()
            silent.append(stays)
        return port

    call(stranger.store_port)
    silent.clear()
    stranger.replace = call
    assert stranger.run("secret", "secret", **variables) == ARRIVED
    assert silent
    for connection in silent:
        with suppress(ConnectionResetError):
            assert connection.recv(1) == b""
