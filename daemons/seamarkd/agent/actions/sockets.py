"""The agent's sockets: its workers, the lighthouse and its events, and the coordinator.

Messages go to the agent's rules, and the effects that follow go to ``perform``. This module does not manage processes.
"""

from __future__ import annotations

import asyncio
import logging
import math
import secrets
import time
from collections.abc import Callable
from typing import Any

import zmq
from msgspec.structs import replace

from seamark._base.timers import next_beat
from seamark._protocol.authority import Refusal, refusal
from seamark._protocol.keys import Key
from seamark._protocol.messages import (
    ANSWER_EVERY,
    Beat,
    BeatAnswer,
    Event,
    EventBeat,
    JobSpec,
    Join,
    Message,
    NodeGpus,
    NodeHello,
    NodeRefusals,
    Refused,
    Snapshot,
    SnapshotRequest,
    Welcome,
)
from seamark._protocol.sockets import check_address, connect, make_socket
from seamarkd.agent.rules.core import Agent
from seamarkd.agent.rules.effects import Effect
from seamarkd.agent.rules.local_command import with_local_command
from seamarkd.runtime.channel import Channel
from seamarkd.runtime.listener import Listener
from seamarkd.runtime.logs import Sparing
from seamarkd.runtime.rejections import ages
from seamarkd.software import SOFTWARE

log = logging.getLogger(__name__)

LONGEST_TICK = 0.5
"""Maximum seconds between checks for reports to resend. Applies if the heartbeat interval is longer."""
BEAT_INTERVAL = 0.1
"""Seconds between heartbeats until the lighthouse specifies an interval."""
INTRODUCTION_INTERVAL = 1.0
"""Minimum seconds between ``NodeHello`` messages to a coordinator that does not know this node."""
COORDINATOR_BEAT_INTERVAL = 0.5


class NotThisHostError(Exception):
    """The configured host name or address does not belong to this host."""


class AgentSockets:
    """The sockets of one agent.

    Args:
        context: the process's ZeroMQ context.
        core: the agent's rules, which get the messages.
        perform: called with the effects of each message.
        address: the socket that the workers connect to.
        lighthouse, events: the lighthouse's addresses for requests and for events.
        coordinator: the coordinator's address; None for a job without one.
        key: the agent's key for TCP; None sends in the clear.
        server: the server's public key; by default the daemons' public key.
    """

    def __init__(
        self,
        context: zmq.Context[Any],
        core: Agent,
        perform: Callable[[list[Effect]], None],
        *,
        address: str,
        lighthouse: str,
        events: str,
        coordinator: str | None,
        key: Key | None = None,
        server: str = "",
    ) -> None:
        self._core = core
        self._key = key
        self._server = server
        self._reported_refusals = 0
        """Number of refused worker messages already reported to the coordinator."""
        self._logged = Sparing()
        self._perform = perform
        self._loop = asyncio.get_running_loop()
        self._incarnation = secrets.token_hex(8)
        self.address = check_address(address)
        # A random start: the lighthouse answers every tenth beat, and agents that start together spread their answers.
        self._beats = secrets.randbelow(ANSWER_EVERY)
        self._introduced = 0
        """The number of the last heartbeat before ``NodeHello`` was resent to the lighthouse."""
        self._introduced_at = -math.inf
        """When ``NodeHello`` was last sent to a coordinator that did not know this node."""
        self._beat_interval = BEAT_INTERVAL
        self._is_registered = False
        """Whether the lighthouse has answered the latest ``NodeHello``."""
        self._lighthouse_told = False
        """Whether the lighthouse was told that this node drains."""
        self._answered = 0
        """Sequence number of the latest heartbeat that the coordinator has answered."""
        self._missed_news: set[str] = set()
        """Jobs with a worker that could not be sent a failure event."""
        self._hello: NodeHello | None = None
        self._probe_server: asyncio.Server | None = None
        self._listener: Listener | None = None
        self.lighthouse_heard_at: float | None = None
        """When the last message of the lighthouse came, by the loop's clock; None before the first one."""
        self.on_coordinator: list[Callable[[Message], None]] = []
        """Callbacks that receive each message from the coordinator before the agent's rules do."""
        self.local_command: JobSpec | None = None
        """The job as it was started on this host, if each host has its own ``seamark run``."""
        self.name_taken: asyncio.Future[str] = self._loop.create_future()
        """Resolves to the reason if the coordinator refuses this agent because another host uses the node's name."""
        self.on_join: Callable[[Join], None] = lambda _: None
        """Called with each worker's ``Join`` request after it has been forwarded."""
        self._workers = Channel(make_socket(context, zmq.ROUTER), self._on_worker, _check_worker)
        self._lighthouse = Channel(
            self._connect(context, lighthouse), self._on_lighthouse, server=lighthouse, one_leader=True
        )
        self._coordinator = (
            Channel(self._connect(context, coordinator), self._on_coordinator, server=coordinator, one_leader=True)
            if coordinator
            else None
        )
        subscriber = make_socket(context, zmq.SUB)
        subscriber.subscribe(b"")
        connect(subscriber, events, key, server)
        self._events = Channel(subscriber, self._on_event, server=events)
        self._timers: dict[Callable[[], float], asyncio.TimerHandle] = {}

    async def start(self, host: str, slots: int, gpus: NodeGpus | None = None) -> None:
        """Opens the workers' socket and introduces this node to the other daemons.

        Args:
            host: the address under which other nodes reach this one.
            slots: worker slots of the node.
            gpus: the GPUs that the coordinator may assign.

        Raises:
            NotThisHostError: the agent can't listen on that host.
        """
        self._listener = Listener(self._workers.socket, self.address)
        try:
            self._probe_server = await asyncio.start_server(_answer_probe, host, 0)
        except OSError as error:
            raise NotThisHostError(f"{host} is not an address of this host ({error.strerror or error})") from None
        name, port = self._probe_server.sockets[0].getsockname()[:2]
        probe = f"tcp://[{name}]:{port}" if ":" in name else f"tcp://{name}:{port}"
        role = self.local_command.env.get("ROLE_NAME", "") if self.local_command else ""
        self._hello = NodeHello(self._core.node.name, self._incarnation, probe, slots, SOFTWARE, gpus=gpus, role=role)
        self._introduce_to(self._lighthouse)
        self.repeat(self._tick)
        self.repeat(self._beat)
        if self._coordinator is not None:
            self._introduce_to(self._coordinator)
            self.repeat(self._beat_coordinator)

    def close(self) -> None:
        """Stops serving."""
        for timer in self._timers.values():
            timer.cancel()
        if self._probe_server is not None:
            self._probe_server.close()
        for channel in (self._workers, self._lighthouse, self._coordinator, self._events):
            if channel is not None:
                channel.close()

    def repeat(self, action: Callable[[], float]) -> None:
        """Calls the action now, and again at each multiple of the seconds that it returns (``rhythm``)."""
        period = LONGEST_TICK
        try:
            period = action()
        finally:
            # Also after an exception: without its beats, for example, the node would be lost for good.
            self._timers[action] = self._loop.call_at(next_beat(self._loop.time(), period), self.repeat, action)

    # --- sending -------------------------------------------------------------------------------------------

    def send_to_lighthouse(self, message: Message) -> None:
        """Sends a message to the lighthouse."""
        self._lighthouse.send(message)

    def send_to_coordinator(self, message: Message) -> None:
        """Sends a message to the coordinator, if the job has one."""
        if self._coordinator is not None:
            self._coordinator.send(message)

    def send_to_worker(self, incarnation: str, message: Message) -> None:
        """Sends a message to one worker process."""
        self._workers.send(message, incarnation.encode())

    def send_to_job(self, job: str, message: Message) -> None:
        """Sends a message to all workers of a job that listen for failures."""
        for incarnation in self._core.node.listening(job):
            if not self._workers.send(message, incarnation.encode()):
                # The worker has not connected to this agent yet, and asks for nothing while it trains.
                self._missed_news.add(job)

    def introduce(self) -> None:
        """Tells the coordinator whether this node drains and is healthy, and the lighthouse if it begins to drain."""
        if self._coordinator is not None:
            self._introduce_to(self._coordinator)
            drains = bool(self._core.node.draining)
            if drains is not self._lighthouse_told:
                self._lighthouse_told = drains
                self._introduce_to(self._lighthouse)

    def take_leave(self) -> Callable[[], bool]:
        """Tells the other daemons that this node drains, so that they don't report it as lost when its agent has ended.

        Returns a function that tells whether both daemons have received this message and all earlier ones.
        """
        self._is_registered = False
        self.introduce()
        self._introduce_to(self._lighthouse)
        coordinator_heard = self.ask_coordinator()
        return lambda: self._is_registered and coordinator_heard()

    def ask_coordinator(self) -> Callable[[], bool]:
        """Sends a heartbeat to the coordinator.

        Returns a function that tells whether the coordinator has received it, and thus all earlier messages.
        """
        self._beats += 1
        sequence = self._beats
        self._beat_coordinator()
        return lambda: self._coordinator is None or self._answered >= sequence

    def _connect(self, context: zmq.Context[Any], address: str) -> zmq.Socket[Any]:
        socket = make_socket(context, zmq.DEALER, identity=self._incarnation.encode())
        connect(socket, address, self._key, self._server)
        return socket

    def _introduce_to(self, daemon: Channel | None, *, told_jobs: bool = False) -> None:
        if self._hello is None or daemon is None:
            return
        node = self._core.node
        hello = replace(self._hello, draining=node.draining, unhealthy=node.unhealthy, told_jobs=told_jobs)
        if hello.gpus is not None:
            hello = replace(hello, gpus=replace(hello.gpus, held=node.held_gpus))
        daemon.send(hello)

    # --- receiving -----------------------------------------------------------------------------------------

    def _on_worker(self, route: bytes, message: Message) -> None:
        self._perform(self._core.from_worker(time.monotonic(), route.decode(errors="replace"), message))
        if isinstance(message, Join):
            self.on_join(message)

    def _on_lighthouse(self, route: bytes, message: Message) -> None:
        self.lighthouse_heard_at = self._loop.time()
        match message:
            case BeatAnswer(known=True):
                pass
            case BeatAnswer(known=False, sequence=sequence):
                # Several beats may be under way: one introduction answers them all.
                if sequence > self._introduced:
                    self._introduced = self._beats
                    self._is_registered = False
                    self._introduce_to(self._lighthouse)
            case Welcome():
                self._change_beat_interval(message.beat_interval)
                if not self._is_registered:
                    self._is_registered = True
                    self._perform(self._core.registered(time.monotonic()))
            case Refused(code="NOT_ALLOWED"):
                self._not_allowed(message)
            case Snapshot():
                self._perform(self._core.sessions.heard(message))
            case _:
                self._perform(self._core.from_lighthouse(time.monotonic(), message))

    def _on_coordinator(self, route: bytes, message: Message) -> None:
        if self.local_command is not None:
            message = with_local_command(self.local_command, message)
        if isinstance(message, BeatAnswer):
            self._answered = max(self._answered, message.sequence)
        match message:
            case BeatAnswer(known=False):
                # After an outage, there is an answer to each beat that was on its way.
                if (now := time.monotonic()) > self._introduced_at + INTRODUCTION_INTERVAL:
                    self._introduced_at = now
                    self.introduce()
            case Refused(code="NOT_ALLOWED"):
                self._not_allowed(message)
            case Refused(code="NAME_TAKEN", job="") if not self.name_taken.done():
                self.name_taken.set_result(message.reason)
            case Welcome(tell_jobs=True):
                self._perform(self._core.tell_jobs())
                self._introduce_to(self._coordinator, told_jobs=True)
            case Welcome():
                self._reported_refusals = 0
                self._perform(self._core.welcomed(time.monotonic()))
        for listener in self.on_coordinator:
            listener(message)
        self._perform(self._core.from_coordinator(time.monotonic(), message))

    def _not_allowed(self, refused: Refused) -> None:
        if refused.job and self._coordinator is not None:
            # The job no longer has a place on this node: stop repeating the report. An agent without a coordinator
            # keeps asking: its job gets the name when the other job of that name has ended.
            self._perform(self._core.answered(refused.request))
        if self._logged.due(refused.reason):
            log.error("a daemon refuses this agent's messages: %s", refused.reason)

    def _on_event(self, topic: bytes, message: Message) -> None:
        if isinstance(message, Event | EventBeat):
            self._perform(self._core.sessions.heard(message))

    # --- timers --------------------------------------------------------------------------------------------

    def _beat(self) -> float:
        self._beats += 1
        self._lighthouse.send(Beat(self._core.node.name, self._incarnation, self._beats))
        return self._beat_interval

    def _change_beat_interval(self, interval: float) -> None:
        if interval in (0.0, self._beat_interval):
            return
        self._beat_interval = interval
        # The lighthouse waits by the new interval from now on.
        self._timers[self._beat].cancel()
        self.repeat(self._beat)

    def _beat_coordinator(self) -> float:
        self.send_to_coordinator(Beat(self._core.node.name, self._incarnation, self._beats, self._core.node.problems))
        self._perform(self._core.spares.tick(time.monotonic()))
        refused = self._workers.refused
        if refused.total() != self._reported_refusals:
            self._reported_refusals = refused.total()
            age = ages(time.monotonic(), [refused])
            self.send_to_coordinator(NodeRefusals(self._core.node.name, dict(refused), age))
        return COORDINATOR_BEAT_INTERVAL

    def _tick(self) -> float:
        assert self._listener is not None
        self._listener.restore()
        missed, self._missed_news = self._missed_news, set()
        for job in missed:
            self._lighthouse.send(SnapshotRequest(0, job))
        self._perform(self._core.reports.due(time.monotonic()))
        # Together with a beat, so that both share a wake-up.
        return min(self._beat_interval, LONGEST_TICK)


def _check_worker(user: str, message: Message) -> Refusal | None:
    """Returns a refusal if workers may not send this message. No key is needed, since the socket is node-local."""
    return refusal("agent", "worker", "", message)


async def _answer_probe(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Closes a probe connection, which another daemon opens only to check that this host is reachable."""
    writer.close()
