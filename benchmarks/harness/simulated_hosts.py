"""Runs the real rules of the coordinator and the lighthouse for one job on simulated hosts.

The hosts answer as agents do. There are no sockets and no database, and the clock is virtual.
"""

from __future__ import annotations

import signal
import time
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import Any

import msgspec

from seamark._protocol import messages as m
from seamarkd.common.effects import Publish, Send
from seamarkd.common.worker_exits import exit_cause
from seamarkd.coordinator.core import Coordinator
from seamarkd.coordinator.model.effects import LoadPreviousRun, Persist, ToLighthouse
from seamarkd.coordinator.model.jobs.job import Job
from seamarkd.lighthouse.core import Lighthouse
from seamarkd.software import SOFTWARE

JOB = "job"
RANKS_PER_HOST = 8
COORDINATOR, USER = b"coordinator", b"user"
GPUS = m.NodeGpus([str(number) for number in range(RANKS_PER_HOST)], ["CUDA_VISIBLE_DEVICES"])
LOST_PEER = ["RuntimeError: [../gloo/transport/tcp/pair.cc:534] Connection closed by peer [127.0.0.1]:1"]
LONGEST_RESTART = 60
"""Virtual seconds after which a job that does not run again is an error."""


@dataclass
class Cost:
    """What one daemon has done.

    Attributes:
        cpu: the seconds in its rules.
        sent: the bytes of its messages.
        stored: the bytes of the records that it has asked to store. The real daemon merges those that wait for a disk.
    """

    cpu: float = 0.0
    sent: int = 0
    stored: int = 0


class SimulatedHosts:
    """The two daemons, and the hosts of one job.

    Args:
        ranks: the job's size, a multiple of ``RANKS_PER_HOST``.
        policy: the job's restart policy.
        wrapped: the ranks use ``seamark.Wrapper``. Otherwise they behave as under ``--auto-resume``.
    """

    def __init__(self, ranks: int, policy: m.Policy = "replace", *, wrapped: bool = False) -> None:
        self.coordinator = Coordinator(1)
        self.lighthouse = Lighthouse(1)
        self._policy = policy
        self._wrapped = wrapped
        self._hosts = [f"node-{number:04d}" for number in range(ranks // RANKS_PER_HOST)]
        self._costs = {"coordinator": Cost(), "lighthouse": Cost()}
        self._queue: deque[Callable[[], None]] = deque()
        self._now = 100.0
        self._beats = 0
        self._step = 0
        self._requests = 0
        self._generation = -1
        self._iteration = -1
        self._slots: dict[str, list[m.Slot]] = {}
        self._running: dict[str, str] = {}
        """The incarnation of each member that has a process."""

    @property
    def job(self) -> Job:
        """The coordinator's state of the job."""
        return self.coordinator.jobs[JOB]

    def take_costs(self) -> dict[str, Cost]:
        """Returns each daemon's costs since the last call."""
        costs = self._costs
        self._costs = {daemon: Cost() for daemon in costs}
        return costs

    # --- what happens to the job -----------------------------------------------------------------------------

    def start(self) -> None:
        """Registers the hosts, submits the job, and starts its ranks."""
        for host in self._hosts:
            hello = m.NodeHello(host, host, f"tcp://{host}:1", RANKS_PER_HOST, SOFTWARE, gpus=GPUS)
            self._to_lighthouse(host.encode(), hello)
            self._to_coordinator(host.encode(), hello)
        spec = m.JobSpec(
            name=JOB,
            argv=["train.py"],
            module=False,
            python="python",
            cwd="/",
            env={},
            min_nodes=len(self._hosts),
            max_nodes=len(self._hosts),
            nproc_per_node=RANKS_PER_HOST,
            policy=self._policy,
            max_restarts=10,
            checkpoint_dir="",
            log_dir="/logs",
        )
        self._to_coordinator(USER, m.SubmitJob(1, spec, "once"))
        self._run_generation(0)
        if self._wrapped:
            self._join()

    def train(self) -> None:
        """Lets a second pass in which each rank makes a step."""
        self._step += 1
        for host, slots in self._slots.items():
            steps = {slot.member: self._step for slot in slots}
            times = {slot.member: [m.StepTime(1.0, 0.5)] for slot in slots}
            progress = m.JobProgress(JOB, steps, {}, committed=steps, tracked=not self._wrapped, times=times)
            self._to_coordinator(host.encode(), progress)
        self._second()

    def restart(self, *, peers_crash: bool = False) -> None:
        """Kills a rank, and lets all ranks start again, resume and make a step.

        With ``peers_crash``, all other ranks exit with an error before the order to stop them arrives.
        """
        killed, *peers = self._all_slots()
        self._exit(killed, -signal.SIGKILL, [], ordered=False)
        for slot in peers if peers_crash else ():
            self._exit(slot, 1, LOST_PEER, ordered=False)
        self._run_generation(self._generation + 1)
        for first_step in (-1.0, self._now):
            stamps = m.Stamps(first_step=first_step, state_source=m.IN_MEMORY, step=self._step)
            self._report_timelines(stamps, 0)
        self._second()

    def restart_in_process(self) -> None:
        """Raises an exception in one wrapped rank, and lets all ranks join a quorum and make a step."""
        slot = self._all_slots()[0]
        cause = m.Cause(kind="exception", text="ValueError: a fault")
        fault = m.MemberFaulted(JOB, slot.member, self._running[slot.member], self._iteration, cause, self._now)
        self._to_lighthouse(slot.node.encode(), fault)
        self._join()
        for first_step in (-1.0, self._now):
            self._report_timelines(m.Stamps(answered=self._now, first_step=first_step), self._iteration)
        self._second()

    def finish(self) -> None:
        """Lets the script of each rank end."""
        for slot in self._all_slots():
            worker = (0, JOB, self._generation, slot.member, self._running.pop(slot.member))
            exited = m.WorkerExited(*worker, 0, False, True, False, "", "log", [], 0, node=slot.node)
            self._to_coordinator(slot.node.encode(), exited)
        self._deliver()

    # --- the hosts -------------------------------------------------------------------------------------------

    def _all_slots(self) -> list[m.Slot]:
        return [slot for slots in self._slots.values() for slot in slots]

    def _run_generation(self, generation: int) -> None:
        self._deliver()
        for _ in range(LONGEST_RESTART):
            if (self.job.state, self.job.generation) == ("RUNNING", generation):
                return
            self._second()
        raise RuntimeError(f"the simulated job is {self.job.state}: {self.job.texts.sentence}")

    def _second(self) -> None:
        for _ in range(2):
            self._now += 0.5
            self._beats += 1
            for host in self._hosts:
                beat = m.Beat(host, host, self._beats)
                self._to_lighthouse(host.encode(), beat)
                self._to_coordinator(host.encode(), beat)
            self._deliver()
            self._call("lighthouse", self.lighthouse.tick)
        self._call("coordinator", self.coordinator.tick)
        self._deliver()

    def _join(self) -> None:
        self._requests += 1
        for slot in self._all_slots():
            incarnation = self._running[slot.member]
            if self._iteration < 0:
                self._to_coordinator(slot.node.encode(), m.WorkerRegistered(JOB, slot.member, incarnation))
            join = m.Join(
                JOB, m.RANKS, self._generation, slot.member, incarnation, self._requests, self._iteration, 0, 0, []
            )
            self._to_lighthouse(slot.node.encode(), join)
        self._deliver()

    def _report_timelines(self, stamps: m.Stamps, iteration: int) -> None:
        for slot in self._all_slots():
            incarnation = self._running[slot.member]
            timeline = m.Timeline(
                JOB, slot.member, incarnation, iteration - 1, iteration, stamps, plain_loop=not self._wrapped
            )
            self._to_coordinator(slot.node.encode(), timeline)
        self._deliver()

    def _answer(self, host: str, order: m.Message) -> None:
        route = host.encode()
        if isinstance(order, m.PrepareJob) and order.store:
            store = m.StoreAddress("127.0.0.1", 2, "store")
            self._to_coordinator(route, m.StoreReady(order.request, JOB, "127.0.0.1", 1, store))
        elif isinstance(order, m.Roster):
            self._generation = order.generation
            self._slots[host] = [slot for slot in order.slots if slot.node == host]
            self._to_coordinator(route, m.Acknowledged(order.request))
            for slot in self._slots[host]:
                self._start_worker(slot)
        elif isinstance(order, m.StopWorkers):
            for slot in self._slots[host]:
                self._exit(slot, -signal.SIGKILL, [], ordered=True)
            self._to_coordinator(route, m.WorkersStopped(order.request, JOB, order.generation))
        elif isinstance(order, m.QuorumAnswer):
            self._iteration = order.iteration

    def _start_worker(self, slot: m.Slot) -> None:
        if slot.member in self._running:
            return
        incarnation = self._running[slot.member] = f"{self._generation:08x}{slot.rank:08x}"
        worker = (0, JOB, self._generation, slot.member, incarnation)
        self._to_lighthouse(slot.node.encode(), m.MemberStarted(*worker, node=slot.node))
        self._to_coordinator(slot.node.encode(), m.WorkerStarted(*worker, 1, self._now, "", slot.node))

    def _exit(self, slot: m.Slot, status: int, log_tail: list[str], *, ordered: bool) -> None:
        if slot.member not in self._running:
            return
        worker = (0, JOB, self._generation, slot.member, self._running.pop(slot.member))
        if not ordered:
            lost = m.MemberLost(*worker, exit_cause(status, log_tail), self._now, self._now, "pidfd", node=slot.node)
            self._to_lighthouse(slot.node.encode(), lost)
        exited = m.WorkerExited(*worker, status, False, False, ordered, "", "log", log_tail, 0, node=slot.node)
        self._to_coordinator(slot.node.encode(), exited)

    # --- the network -----------------------------------------------------------------------------------------

    def _to_coordinator(self, route: bytes, message: m.Message) -> None:
        self._queue.append(partial(self._call, "coordinator", self.coordinator.handle, route, message))

    def _to_lighthouse(self, route: bytes, message: m.Message) -> None:
        self._queue.append(partial(self._call, "lighthouse", self.lighthouse.handle, route, message))

    def _deliver(self) -> None:
        while self._queue:
            self._queue.popleft()()

    def _call(self, daemon: str, rule: Callable[..., Iterable[Any]], *arguments: object) -> None:
        cost = self._costs[daemon]
        began = time.process_time()
        effects = rule(self._now, *arguments)
        cost.cpu += time.process_time() - began
        for effect in effects:
            if isinstance(effect, Send | Publish | ToLighthouse):
                cost.sent += len(msgspec.msgpack.encode(effect.message))
            elif isinstance(effect, Persist):
                cost.stored += len(msgspec.json.encode((effect.record, effect.incidents)))
            self._perform(effect)

    def _perform(self, effect: object) -> None:
        match effect:
            case Send(_, m.Refused() as refusal):
                raise RuntimeError(f"a daemon has refused a simulated host: {refusal}")
            case LoadPreviousRun(route, request):
                self._queue.append(partial(self._call, "coordinator", self.coordinator.begin, route, request, None))
            case ToLighthouse(message):
                self._to_lighthouse(COORDINATOR, message)
            case Send(route, message) if route != COORDINATOR:
                self._answer(route.decode(), message)
            case Send(_, message) | Publish(_, message):
                self._queue.append(partial(self._call, "coordinator", self.coordinator.from_lighthouse, message))
