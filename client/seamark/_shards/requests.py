"""Requests about shards to the coordinator. They go through the agent and are repeated until they are answered."""

from __future__ import annotations

import itertools
import logging
import math
import os
import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

from seamark._base.environment import WorkerEnvironment
from seamark._protocol.messages import (
    LeaseShard,
    Message,
    Refused,
    ReleaseShard,
    ReportFailure,
    ShardAnswer,
    ShardsPage,
    ShardsRequest,
)
from seamark._worker.connection.agent_client import AgentClient

log = logging.getLogger("seamark")

REPEAT_INTERVAL = 1.0
"""Seconds after which an unanswered request is sent again."""
WAIT_INTERVAL = 5.0
"""Seconds after which a worker that was told to wait for a shard asks again."""
REPORT_TIMEOUT = 1.0
"""Seconds that a failed worker waits until the coordinator has its report."""
WARNING_INTERVAL = 10.0
"""Seconds of waiting after which a warning says what the worker waits for."""


class ShardError(RuntimeError):
    """The coordinator refused a request about shards, or shards were used in the wrong way; the message says why."""


@dataclass
class _Pending:
    """A request without an answer."""

    message: Message
    request: int
    began: float
    warned_at: float
    repeat_at: float = 0.0
    reason: str = "no answer from the coordinator yet"


class Line:
    """The connection of one consumer of shards to the agent.

    Request numbers start at the microseconds of the host's clock. So the next consumer of this name in the process, or
    in a forked child, uses higher ones.
    """

    def __init__(self, who: WorkerEnvironment, consumer: str, dataset: str) -> None:
        self._worker = who
        self._consumer = consumer
        self._dataset = dataset
        self._pid = os.getpid()
        self._lock = threading.Lock()
        self._requests = itertools.count(time.monotonic_ns() // 1_000)
        self._lease: _Pending | None = None
        self._client: AgentClient | None = None

    @property
    def _agent(self) -> AgentClient:
        if self._client is None:
            warn = partial(log.warning, "dropped an unreadable answer: %s")
            self._client = AgentClient(self._worker.address, self._consumer, on_unreadable=warn)
        return self._client

    def ask(self, message: type[Message], /, **fields: Any) -> ShardAnswer:
        """Send a request, and wait until the answer is not "wait". Raises a ShardError if the coordinator refuses."""
        answer = self.ask_within(math.inf, message, **fields)
        assert answer is not None
        return _granted(answer)

    def learn_release(self) -> None:
        """Learn the agent's release from the answer to a harmless request, before new fields are sent."""
        with suppress(ShardError):
            self.ask(ReleaseShard, shard=0, lease_id=0)

    def ask_within(self, patience: float, message: type[Message], /, **fields: Any) -> ShardAnswer | None:
        """Sends a request and returns the reply, which may be a refusal, or None after ``patience`` seconds."""
        with self._lock:
            return self._exchange(self._new_request(message, **fields), ShardAnswer, patience)

    def lease(self, after: int, patience: float) -> ShardAnswer | None:
        """Ask for a shard besides those up to the lease ``after``; None if there is none within ``patience`` seconds.

        The request stays pending, and the next call waits for its answer.
        """
        with self._lock:
            if self._lease is None:
                self._lease = self._new_request(LeaseShard, after=after)
            answer = self._exchange(self._lease, ShardAnswer, patience)
            if answer is None:
                return None
            self._lease = None
        return _granted(answer)

    def _new_request(self, message: type[Message], /, **fields: Any) -> _Pending:
        request, now, who = next(self._requests), time.monotonic(), self._worker
        about = {"job": who.job, "member": who.member, "consumer": self._consumer, "dataset": self._dataset}
        return _Pending(message(request=request, **about, **fields), request, now, now)

    def _new_query(self, **fields: Any) -> _Pending:
        request, now = next(self._requests), time.monotonic()
        message = ShardsRequest(request, self._worker.job, self._dataset, consumer=self._consumer, **fields)
        return _Pending(message, request, now, now)

    def page(self, first: int) -> ShardsPage:
        """A page of the data set's shards, beginning with this number."""
        with self._lock:
            page = self._exchange(self._new_query(first=first), ShardsPage)
        assert page is not None
        return page

    def tell_failure(self, kind: str, batch: int, text: str, lease_id: int, start: int = 0, stop: int = 0) -> None:
        """Report a failure of this process, and wait until the coordinator has the report.

        The coordinator learns over other connections that the iteration or the process has ended, and decides at once.
        Without the report it would blame the oldest shard of each consumer in this process.
        """
        who = self._worker
        if os.getpid() == self._pid:
            self._send(
                ReportFailure(who.job, who.member, who.incarnation, kind, batch, text, lease_id, start=start, stop=stop)
            )
            self._wait_for_delivery()

    def _wait_for_delivery(self) -> None:
        """Waits until the coordinator has received a failure report.

        Reports have no reply, but messages keep their order, so the reply to a later query confirms delivery.
        """
        # A request that holds the lock may wait for ever, and this call may be in a signal handler that interrupts it.
        if not self._lock.acquire(blocking=False):
            return
        try:
            with suppress(ShardError):
                self._exchange(self._new_query(limit=1), ShardsPage, REPORT_TIMEOUT)
        finally:
            self._lock.release()

    def _exchange[T: Message](self, pending: _Pending, kind: type[T], patience: float = math.inf) -> T | None:
        if os.getpid() != self._pid:
            raise ShardError("this process was forked after it opened its shards: open them in the child, too")
        until = time.monotonic() + patience
        while (now := time.monotonic()) < until:
            if now >= pending.repeat_at:
                self._send(pending.message)
                pending.repeat_at = now + REPEAT_INTERVAL
            if now - pending.warned_at > WARNING_INTERVAL:
                pending.warned_at = now
                log.warning("data set %s: waiting for %.0f s: %s", self._dataset, now - pending.began, pending.reason)
            self._agent.wait(max(1, int((min(pending.repeat_at, until) - now) * 1_000)))
            answer = self._agent.receive()
            if isinstance(answer, Refused) and answer.request in (0, pending.request):
                raise ShardError(answer.reason)
            if not isinstance(answer, kind) or getattr(answer, "request", None) != pending.request:
                continue
            if isinstance(answer, ShardAnswer) and answer.kind == "wait":
                pending.reason = answer.reason
                pending.repeat_at = time.monotonic() + WAIT_INTERVAL
                continue
            return answer
        return None

    def _send(self, message: Message) -> None:
        if not self._agent.send(message):
            log.debug("the agent is not reading its messages: the request will be sent again")

    def disconnect(self) -> None:
        """Frees the connection's threads and descriptors, unless a request is under way. The next one reconnects."""
        if os.getpid() != self._pid or not self._lock.acquire(blocking=False):
            return
        try:
            client = self._client
            if client is not None and self._lease is None:
                self._client = None
                client.close()
        finally:
            self._lock.release()

    def close(self, linger_ms: int = 0) -> None:
        """Close the connection."""
        if os.getpid() == self._pid and self._client is not None:
            self._client.close(linger_ms)


def _granted(answer: ShardAnswer) -> ShardAnswer:
    if answer.kind == "refused":
        raise ShardError(answer.reason)
    return answer
