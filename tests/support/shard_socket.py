"""An agent and a coordinator for a worker's shards: the real rules behind a real socket, in a thread of the test."""

from __future__ import annotations

import random
import threading
import time

import zmq

from seamark._protocol.codec import decode, encode
from seamark._protocol.messages import (
    LeaseShard,
    Message,
    ReportFailure,
    ShardEntry,
    ShardRequest,
    ShardsPage,
    ShardsRequest,
)
from seamark._protocol.sockets import make_socket
from seamark._runtime_config import RuntimeConfig
from seamarkd.coordinator.handlers.shard_requests import IdGenerator
from seamarkd.coordinator.shards.service import JobShards

INCARNATION = "i0"


class ShardServer:
    """An agent and a coordinator in one thread: what comes is decided on by the coordinator's rules."""

    def __init__(self, address: str) -> None:
        self._runs = 0
        self.begin_anew()
        self.heard: list[Message] = []
        self.hold = ""
        self.mute = False
        self.now = 0.0
        self._address = address
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._start(make_socket(self._context, zmq.ROUTER))

    def _start(self, socket: zmq.Socket[bytes]) -> None:
        self._socket = socket
        self._socket.bind(self._address)
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._serve)
        self._thread.start()

    def begin_anew(self) -> None:
        """The next run of the job: nothing is done."""
        self._runs += 1
        self.shards = JobShards(
            "job",
            RuntimeConfig(poison_attempts=1),
            IdGenerator(self._runs),
            random.Random(0),
            lambda: frozenset({"n0"}),
        )

    def _serve(self) -> None:
        while not self._ended.is_set():
            if not self._socket.poll(20):
                continue
            _, *frames = self._socket.recv_multipart()
            message = decode(frames)
            self.heard.append(message)
            if isinstance(message, ReportFailure):
                self.shards.failure_reported(message)
            elif isinstance(message, ShardsRequest):
                self._socket.send_multipart([message.consumer.encode(), *encode(self._page(message))])
            elif isinstance(message, ShardRequest) and not self.mute:
                for answer in self.shards.handle(self.now, message, "n0", self.hold):
                    self._socket.send_multipart([answer.message.consumer.encode(), *encode(answer.message)])

    def _page(self, request: ShardsRequest) -> ShardsPage:
        ledger = self.shards._ledgers[request.dataset]
        found = [(shard, ledger.state(shard).name, ledger.last_lease(shard)) for shard in range(ledger.spec.total)]
        entries = [ShardEntry(*fields, "", "", 0, [], "") for fields in found]
        return ShardsPage(request.request, "job", request.consumer, ledger.spec, entries, -1)

    def wait_reports(self, count: int) -> list[ReportFailure]:
        until = time.monotonic() + 30.0
        while time.monotonic() < until:
            found = [message for message in self.heard.copy() if isinstance(message, ReportFailure)]
            if len(found) >= count:
                return found
            time.sleep(0.001)
        raise AssertionError(f"fewer than {count} reports: {self.heard}")

    def leases(self) -> list[LeaseShard]:
        return [message for message in self.heard.copy() if isinstance(message, LeaseShard)]

    def close(self) -> None:
        self._ended.set()
        self._thread.join()
        self._socket.close(0)
        self._context.term()
