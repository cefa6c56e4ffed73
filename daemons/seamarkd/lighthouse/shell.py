"""The sockets and timers of the lighthouse; its rules are in ``core.py``."""

from __future__ import annotations

import asyncio
import logging
import math
import os
import time
from collections.abc import Coroutine
from typing import Any

import zmq
from msgspec.structs import replace

from seamark._base.timers import next_beat
from seamark._protocol.authority import Refusal
from seamark._protocol.keys import Key
from seamark._protocol.messages import (
    Message,
    PrepareFailed,
    Roster,
    StatusRequest,
)
from seamark._protocol.sockets import bind, encrypted, make_socket
from seamark._protocol.topics import EVENT_BEAT_TOPIC, topic
from seamarkd.common.effects import Effect, Probe, ProbeMember, Publish, Send, Wake
from seamarkd.lighthouse.core import Lighthouse
from seamarkd.lighthouse.measures import measure
from seamarkd.lighthouse.nodes import AGENT_GRACE, BEAT_INTERVAL, NodeWatch
from seamarkd.lighthouse.replicas import ReplicaOptions
from seamarkd.metrics.reading import Finish, most_frequent
from seamarkd.runtime.channel import Channel
from seamarkd.runtime.guest_users import Guests
from seamarkd.runtime.key_authentication import Authenticator
from seamarkd.runtime.listener import Listener
from seamarkd.runtime.probe import probe
from seamarkd.runtime.rejections import Tally, ages, counts
from seamarkd.software import SOFTWARE

log = logging.getLogger(__name__)

TICK = 0.1
"""Seconds between deadline checks, as in torchft. Only timeouts depend on it; requests are handled immediately."""
EVENT_BEAT = 0.2
"""Seconds between the heartbeats that let subscribers detect a lighthouse restart or missed events."""
EXTRA_TICK = 0.005
"""Window, in seconds, within which extra ticks are coalesced. A tick with 10,000 nodes takes half this time."""
LATENESS_KEPT = 10.0
OPEN_AGAIN = 0.02
"""Seconds between attempts to bind an address that another socket of this process is still releasing."""
OPEN_AGAIN_PATIENCE = 250
"""Number of failed bind attempts after which an error is logged: another process must own the address."""


class LighthouseShell:
    """A lighthouse that serves on two addresses.

    Args:
        context: the process's ZeroMQ context.
        address: where requests arrive (ROUTER).
        events: where events are published (PUB).
        epoch: rises with every start.
        options: limits of replica groups.
        agent_grace: seconds an unreachable agent has to come back.
        beat_interval: seconds between heartbeats of a node in a small cluster.
        authenticator: checks the keys of TCP connections; None accepts all.
        guests: the users that share the cluster's unix sockets; None if there are none.
    """

    def __init__(
        self,
        context: zmq.Context[Any],
        address: str,
        events: str,
        epoch: int,
        options: ReplicaOptions | None = None,
        agent_grace: float = AGENT_GRACE,
        beat_interval: float = BEAT_INTERVAL,
        authenticator: Authenticator | None = None,
        guests: Guests | None = None,
    ) -> None:
        self.core = Lighthouse(epoch, time.monotonic(), options, NodeWatch(agent_grace, beat_interval))
        self._context = context
        self._authenticator = authenticator
        self._guests = guests
        router = make_socket(context, zmq.ROUTER)
        self._listener = self._listen(router, address)
        self.address = router.getsockopt_string(zmq.LAST_ENDPOINT)
        checked = guests is not None or (authenticator is not None and encrypted(address))
        self._requests = Channel(router, self._on_message, self._refusal if checked else None, signed=checked)
        self._events = self._publisher(events)
        self.events = self._events.socket.getsockopt_string(zmq.LAST_ENDPOINT)
        if authenticator is not None and encrypted(events):
            authenticator.when_revoked(self._reconnect_subscribers)
        self._loop = asyncio.get_running_loop()
        self._closed = False
        self._coordinator = b""
        """The route of the coordinator, once it has announced a job."""
        self._extra_ticks: set[int] = set()
        """The times of the next extra ticks, in multiples of ``EXTRA_TICK``."""
        self._probes: set[asyncio.Task[None]] = set()
        self._since = time.monotonic()
        # If nodes are set to beat less often and no member waits, nothing is due more often either.
        self._idle_tick = max(TICK, beat_interval)
        self._event_beat = max(EVENT_BEAT, beat_interval)
        self._event_beat_due = 0.0
        self._lateness = (0.0, 0.0)
        self._lateness_since = self._since
        self._tick_in(TICK)

    def listen_for_hosts(self, address: str, events: str, key: Key) -> None:
        """Also listens on TCP, for every peer that the context's authenticator admits."""
        bind(self._requests.socket, address, key)
        bind(self._events.socket, events, key)

    def close(self) -> None:
        """Stops serving; may be called twice."""
        self._closed = True
        self._timer.cancel()
        for task in self._probes:
            task.cancel()
        self._requests.close()
        self._events.close()

    def failed(self, job: str, why: str) -> None:
        """Tells the coordinator of an unexpected exception (``runtime/unexpected.py``)."""
        if self._coordinator:
            first_starts = [name for name, group in self.core.groups.items() if group.membership.generation == 0]
            for name in [job] if job else first_starts:
                self._requests.send(PrepareFailed(0, name, why, unexpected=True), self._coordinator)

    def _listen(self, socket: zmq.Socket[Any], address: str) -> Listener:
        key = self._authenticator.key if self._authenticator else None
        return Listener(socket, address, key, self._guests.group if self._guests else None)

    def _publisher(self, address: str) -> Channel:
        socket = make_socket(self._context, zmq.PUB)
        try:
            self._event_listener = self._listen(socket, address)
        except zmq.ZMQError:
            socket.close()
            raise
        return Channel(socket)

    def _reconnect_subscribers(self) -> None:
        """Closes the socket of all subscribers after a revocation: those with a valid key reconnect and ask for missed
        events."""
        self._events.close()
        self._publish_again(1)

    def _publish_again(self, attempt: int) -> None:
        if self._closed:
            return
        try:
            self._events = self._publisher(self.events)
        except zmq.ZMQError as error:
            if attempt % OPEN_AGAIN_PATIENCE == 0:
                log.error("can't publish events at %s, trying again: %s", self.events, error.strerror)
            self._loop.call_later(OPEN_AGAIN, self._publish_again, attempt + 1)

    def _refusal(self, user: str, message: Message) -> Refusal | None:
        authority = self._guests or self._authenticator
        assert authority is not None
        return authority.refusal("lighthouse", user, message, self.core.foreign)

    def measure(self) -> Finish:
        """The values of the lighthouse's metrics."""
        reading = measure(self.core, time.monotonic())
        rejected = counts(self._tallies())
        lateness = max(self._lateness)
        return lambda: {
            **reading,
            "seamark_timer_lateness_seconds": lateness,
            "seamark_rejected_messages_total": most_frequent(rejected),
        }

    def _tallies(self) -> list[Tally]:
        tallies = [self._requests.dropped, self._requests.refused]
        return tallies + ([self._authenticator.refused] if self._authenticator is not None else [])

    def _on_message(self, route: bytes, message: Message) -> None:
        if isinstance(message, StatusRequest):
            status = replace(
                self.core.status(time.monotonic(), message.request),
                software=SOFTWARE,
                pid=os.getpid(),
                uptime=time.monotonic() - self._since,
                dropped=counts(self._tallies()),
                dropped_ago=ages(time.monotonic(), self._tallies()),
                lateness=max(self._lateness),
                wall_clock=time.time(),
                clock=time.monotonic(),
            )
            self._requests.send(status, route)
            return
        if isinstance(message, Roster) and message.submission:
            self._coordinator = route
        self._perform(self.core.handle(time.monotonic(), route, message))
        if self._period > TICK and self.core.waits:
            self._timer.cancel()
            self._tick_in(TICK)

    def _tick_in(self, period: float) -> None:
        self._period = period
        self._due = next_beat(self._loop.time(), period)
        self._timer = self._loop.call_at(self._due, self._tick)

    def _tick(self) -> None:
        try:
            self._do_due(self._loop.time() - self._due)
        finally:
            self._tick_in(TICK if self.core.waits else self._idle_tick)

    def _do_due(self, late: float) -> None:
        self._listener.restore()
        self._event_listener.restore()
        self._note_lateness(late)
        if late > TICK or self._requests.behind:
            # Nodes whose beats have not been read yet are not silent.
            self.core.late(time.monotonic(), max(late, TICK))
        self._perform(self.core.tick(time.monotonic()))
        if self._loop.time() >= self._event_beat_due:
            self._events.send(self.core.event_beat(), EVENT_BEAT_TOPIC)
            self._event_beat_due = next_beat(self._loop.time(), self._event_beat)

    def _note_lateness(self, late: float) -> None:
        if time.monotonic() - self._lateness_since > LATENESS_KEPT:
            self._lateness, self._lateness_since = (0.0, self._lateness[0]), time.monotonic()
        self._lateness = (max(late, self._lateness[0]), self._lateness[1])

    def _perform(self, effects: list[Effect]) -> None:
        for effect in effects:
            match effect:
                case Send(to, message):
                    self._requests.send(message, to)
                case Publish(job, message):
                    self._events.send(message, topic(job))
                case Probe(node, address):
                    self._spawn(self._probe_node(node, address, self.core.nodes.nodes[node].incarnation))
                case ProbeMember():
                    self._spawn(self._probe_member(effect))
                case Wake(after):
                    self._tick_at(math.ceil((self._loop.time() + after) / EXTRA_TICK))

    def _tick_at(self, number: int) -> None:
        if number not in self._extra_ticks:
            self._extra_ticks.add(number)
            self._loop.call_at(number * EXTRA_TICK, self._extra_tick, number)

    def _extra_tick(self, number: int) -> None:
        self._extra_ticks.discard(number)
        if self._loop.time() >= self._due:
            # The regular tick comes next, and allows for the lateness of this loop.
            return
        self._perform(self.core.tick(time.monotonic()))

    def _spawn(self, probe: Coroutine[Any, Any, None]) -> None:
        task = self._loop.create_task(probe)
        self._probes.add(task)
        task.add_done_callback(self._probes.discard)

    async def _probe_node(self, node: str, address: str, incarnation: str) -> None:
        self.core.probed(node, incarnation, await probe(address))

    async def _probe_member(self, order: ProbeMember) -> None:
        result = await probe(order.address)
        now = time.monotonic()
        self._perform(self.core.member_probed(now, order.job, order.member, order.incarnation, result))
