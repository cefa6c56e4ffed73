"""Thousands of nodes of a suite in one process: they introduce themselves, beat, and run ranks that are only said to.

    python mock_nodes.py NUMBER [EACH] < addresses

It reads the two addresses (lighthouse, coordinator) as lines, says ``ready`` once all nodes are known to both, and ends
with its input. A job of the script ``tracked.py`` makes steps and snapshots; with ``--no-room``, only steps.
"""

from __future__ import annotations

import asyncio
import sys
from typing import Any

import zmq

from seamark._protocol.messages import (
    Beat,
    BeatAnswer,
    DrainNode,
    JobProgress,
    MemberStarted,
    Message,
    NodeHello,
    NodeLeft,
    PrepareJob,
    Roster,
    SnapshotReport,
    StopWorkers,
    StoreAddress,
    StoreReady,
    Welcome,
    WorkersStopped,
    WorkerStarted,
)
from seamark._protocol.sockets import make_socket
from seamarkd.runtime.channel import Channel

BEAT = 0.5
"""Seconds between two beats to the coordinator; the lighthouse gets each fourth, or as many as EACH says."""
SLOTS = 8


def node_name(number: int) -> str:
    """A long one: each sentence that lists nodes is to fit all the same."""
    return f"gpu-{number:05}." + "rack-17.hall-3." * 8 + "example.org"


class Node:
    """An agent as the daemons see it."""

    def __init__(self, context: zmq.Context[Any], number: int, lighthouse: str, coordinator: str) -> None:
        self.name = node_name(number)
        self._incarnation = f"a{number}"
        self._reason = ""
        self._beats = 0
        self._requests = 0
        self.known: set[str] = set()
        self._announced: set[tuple[object, ...]] = set()
        self._tracked: dict[str, Roster] = {}
        self._lighthouse = self._connected(context, lighthouse, self._on_lighthouse)
        self._coordinator = self._connected(context, coordinator, self._on_coordinator)
        self._introduce_to(self._lighthouse, self._coordinator)

    def _connected(self, context: zmq.Context[Any], address: str, handler: Any) -> Channel:
        socket = make_socket(context, zmq.DEALER, identity=self._incarnation.encode())
        socket.connect(address)
        return Channel(socket, handler)

    def _introduce_to(self, *daemons: Channel) -> None:
        hello = NodeHello(self.name, self._incarnation, "tcp://127.0.0.1:1", SLOTS, draining=self._reason)
        for daemon in daemons:
            daemon.send(hello)

    def beat(self, each: int) -> None:
        """To the coordinator, and each so many times to the lighthouse."""
        self._beats += 1
        beat = Beat(self.name, self._incarnation, self._beats)
        self._coordinator.send(beat)
        if self._beats % each == 0:
            self._lighthouse.send(beat)
        for job, roster in self._tracked.items():
            step, has_room = 3 * self._beats, "--no-room" not in roster.spec.argv
            kept = SnapshotReport(step, step - 1, step - 2 - self._beats % 7, 0.016, 0.012, wants_copies=True)
            steps = {slot.member: step for slot in roster.slots}
            snapshots = kept if has_room else SnapshotReport(step, has_room=False)
            self._coordinator.send(JobProgress(job, steps, {}, committed=steps, tracked=True, snapshots=snapshots))

    def _on_lighthouse(self, _: bytes, message: Message) -> None:
        if isinstance(message, Welcome):
            self.known.add("lighthouse")
        elif isinstance(message, BeatAnswer) and not message.known:
            self._announced.clear()
            self._introduce_to(self._lighthouse)

    def _on_coordinator(self, _: bytes, message: Message) -> None:
        match message:
            case Welcome():
                self.known.add("coordinator")
            case BeatAnswer(known=False):
                self._introduce_to(self._coordinator)
            case PrepareJob(store=True):
                store = StoreAddress("127.0.0.1", 2, "store")
                self._coordinator.send(StoreReady(message.request, message.spec.name, "127.0.0.1", 1, store))
            case Roster():
                self._start(message)
            case StopWorkers():
                self._coordinator.send(WorkersStopped(message.request, message.job, message.generation))
            case DrainNode():
                self._reason = "" if message.undo else message.reason
                self._introduce_to(self._lighthouse, self._coordinator)

    def _start(self, roster: Roster) -> None:
        if roster.spec.argv[0] == "tracked.py" and roster.slots[0].node == self.name:
            self._tracked[roster.job] = roster
        for slot in roster.slots:
            if slot.node == self.name:
                self._requests += 2
                who = (roster.job, roster.generation, slot.member, f"i-{slot.member}")
                # A node whose beat was late gets its roster again. Like an agent, it then tells only the coordinator.
                if (roster.submission, who) not in self._announced:
                    self._announced.add((roster.submission, who))
                    self._lighthouse.send(MemberStarted(self._requests, *who, self.name))
                self._coordinator.send(WorkerStarted(self._requests + 1, *who, 1, 0.0, "", self.name))
                if self._reason:
                    self._coordinator.send(NodeLeft(roster.job, self.name))


async def serve(number: int, each: int, lighthouse: str, coordinator: str) -> None:
    """Beats, spread over the interval, until the input ends."""
    context: zmq.Context[Any] = zmq.Context()
    context.set(zmq.MAX_SOCKETS, 2 * number + 10)
    loop = asyncio.get_running_loop()
    ended = loop.run_in_executor(None, sys.stdin.read)
    nodes = [Node(context, at, lighthouse, coordinator) for at in range(number)]
    said = False
    while not ended.done():
        next_at = loop.time() + BEAT
        for at, node in enumerate(nodes):
            node.beat(each)
            if at % 100 == 99:
                await asyncio.sleep(0)
        await asyncio.sleep(max(0.01, next_at - loop.time()))
        if not said and all(len(node.known) == 2 for node in nodes):
            said = True
            print("ready", flush=True)


if __name__ == "__main__":
    addresses = [sys.stdin.readline().strip() for _ in range(2)]
    asyncio.run(serve(int(sys.argv[1]), int(sys.argv[2]) if len(sys.argv) > 2 else 4, *addresses))
