"""Many jobs with priorities on a virtual clock: the real coordinator, and nodes that do what it orders.

Nodes take a random time to stop a job. Each has a disk of its own, and all share a bucket. The coordinator is killed
between any two effects, and its nodes find the next one at different times.
"""

from __future__ import annotations

import random
from collections import Counter, deque
from dataclasses import dataclass, field

from seamark._protocol import cause_codes
from seamark._protocol.codec import decode, encode
from seamark._protocol.messages import (
    Acknowledged,
    Beat,
    JobProgress,
    JobSpec,
    NodeHello,
    PrepareJob,
    RankReport,
    Roster,
    StopWorkers,
    StoreAddress,
    StoreReady,
    SubmitJob,
    TrainingReport,
    WorkerExited,
    WorkersStopped,
    WorkerStarted,
)
from seamarkd.common.effects import Send
from seamarkd.common.jobs import ENDED
from seamarkd.common.json_records import from_json, to_json
from seamarkd.coordinator.core import Coordinator
from seamarkd.coordinator.model.effects import Persist, ToLighthouse
from seamarkd.coordinator.model.jobs.record import JobRecord
from support.job_specs import job_spec

SLOTS = 4
TICK = 1.0
LONGEST_STOP = 8.0
PATIENCE = 6.0
"""Seconds within which a settled coordinator has to act for the first job of the queue."""
BUCKET = "s3://bucket/run"


@dataclass
class Training:
    """A script. ``directory`` is None if it takes no snapshots, and ``saved`` has its step by bucket or node."""

    spec: JobSpec
    due: float
    steps: int
    directory: str | None
    may_fall: bool
    step: int = 0
    generation: int = -1
    saved: dict[str, int] = field(default_factory=dict)

    @property
    def is_protected(self):
        return bool(self.directory) and not self.may_fall

    def place(self, roster):
        return BUCKET if self.directory == BUCKET else " ".join(slot.node for slot in roster.slots)


@dataclass
class Ranks:
    """The processes of a job on one node."""

    roster: Roster
    members: list[str]
    stop: StopWorkers | None = None
    stopped_at: float = 0.0


class QueueWorld:
    """One random week of a small cluster. ``run`` raises an AssertionError if the coordinator breaks a promise."""

    def __init__(self, seed):
        self.chance = chance = random.Random(seed)
        self.now = 0.0
        self.nodes = {f"n{number}": {} for number in range(chance.randint(1, 4))}
        self.trainings = {f"j{number}": self._draw(f"j{number}") for number in range(chance.randint(6, 12))}
        self.mortality = chance.choice([0.0, 0.01, 0.1])
        self.records: dict[str, JobRecord] = {}
        self.incidents = {name: {} for name in self.trainings}
        self.pauses = Counter()
        self.epoch = 0
        self.kills_in_a_pause = 0
        self._inbox = deque()
        self._neglected_since = {}
        self._start_coordinator()

    def _draw(self, name):
        chance = self.chance
        nodes = min(len(self.nodes), chance.choice([1, 1, 1, 2, 3]))
        size = chance.choice([1, 1, 2, 2, 3, 4])
        priority = chance.choice([-1, 0, 0, 0, 1, 2, 5, 5, 9])
        spec = job_spec(name, min_nodes=nodes, max_nodes=nodes, nproc_per_node=size, max_restarts=0, priority=priority)
        directory = chance.choice([BUCKET] * 5 + ["/local"] * 5 + ["", None])
        # Urgent jobs tend to be late and short, so that a long one may be paused several times.
        due = chance.uniform(0, 120 if priority > 1 else 40)
        steps = chance.randint(3, 15) if priority > 1 else chance.randint(20, 120)
        return Training(spec, due, steps, directory, chance.random() < 0.05)

    def run(self):
        while len(self.records) < len(self.trainings) or self._in_state("PENDING", "STARTING", "RUNNING", "STOPPING"):
            assert self.now < 5_000, f"these starve: {[job.spec.name for job in self._in_state('PENDING')]}"
            self.now += TICK
            self._submit()
            self._train()
            for node in self.nodes:
                self._serve(node)
            self._perform(self.core.tick(self.now))
            while self._inbox:
                route, message = self._inbox.popleft()
                self._perform(self.core.handle(self.now, route, decode(encode(message))))
            self._check_first_in_queue()
        for name, job in self.records.items():
            assert (job.state, job.process_restarts, job.spent) == ("SUCCEEDED", 0, []), (name, job.result)
            causes = [incident.failures[0].cause.code for incident in self.incidents[name].values()]
            assert causes == [cause_codes.PAUSE] * self.pauses[name]

    # --- the coordinator

    def _start_coordinator(self):
        self.epoch += 1
        self.core = Coordinator(self.epoch)
        self.core.restore(self.now, [(job, [*self.incidents[name].values()]) for name, job in self.records.items()])
        self._inbox.clear()
        self._neglected_since.clear()
        self._connects_at = {node: self.now + self.chance.uniform(0.1, 4.0) for node in self.nodes}

    def _perform(self, effects):
        paused = []
        for effect in effects:
            is_mortal = isinstance(effect, Persist) or any(ranks.stop for ranks in self._all_ranks())
            if is_mortal and self.epoch < 6 and self.chance.random() < self.mortality:
                self.kills_in_a_pause += any(job.pause for job in self._in_state("STOPPING"))
                self._start_coordinator()
                return
            match effect:
                case Persist():
                    job = from_json(to_json(effect.record), JobRecord)
                    name = job.spec.name
                    if job.pause and not self.records[name].pause:
                        paused.append(job)
                        self.pauses[name] += 1
                    self.records[name] = job
                    self.incidents[name] |= {incident.number: incident for incident in effect.incidents}
                case ToLighthouse(Roster() as roster):
                    self._inbox.append((b"lighthouse", roster))
                case Send(route, message) if route.decode() in self.nodes:
                    self._obey(route.decode(), message)
        for job in paused:
            self._check_need(job)
        for item in [item for item in self._inbox if item[0] == b"lighthouse"]:
            if item in self._inbox:
                self._inbox.remove(item)
                self._perform(self.core.from_lighthouse(self.now, Acknowledged(item[1].request)))

    def _submit(self):
        for name, training in self.trainings.items():
            if training.due <= self.now and name not in self.records:
                self._inbox.append((b"user", SubmitJob(1, training.spec, name)))

    # --- the nodes

    def _all_ranks(self):
        return [ranks for jobs in self.nodes.values() for ranks in jobs.values()]

    def _tell(self, node, message):
        if node not in self._connects_at:
            self._inbox.append((node.encode(), message))

    def _serve(self, node):
        if self._connects_at.get(node, self.now + 1) <= self.now:
            del self._connects_at[node]
            self._tell(node, NodeHello(node, "agent", f"tcp://{node}:1", SLOTS))
            for ranks in self.nodes[node].values():
                self._report_start(node, ranks)
        self._tell(node, Beat(node, "agent", 1))
        for name, ranks in list(self.nodes[node].items()):
            training = self.trainings[name]
            generation = ranks.roster.generation
            if ranks.stop and ranks.stopped_at <= self.now:
                del self.nodes[node][name]
                self._tell(node, WorkersStopped(ranks.stop.request, name, generation))
            elif not ranks.stop and training.step == training.steps:
                for member in ranks.members:
                    who = member, f"{member}.{generation}"
                    self._tell(node, WorkerExited(0, name, generation, *who, 0, False, True, False, "", "/log", [], 0))

    def _obey(self, node, order):
        jobs = self.nodes[node]
        match order:
            case PrepareJob(store=True):
                self._tell(node, StoreReady(order.request, order.spec.name, node, 2, StoreAddress(node, 4, "store")))
            case Roster() if order.job not in jobs:
                jobs[order.job] = Ranks(order, [slot.member for slot in order.slots if slot.node == node])
                assert sum(len(ranks.members) for ranks in jobs.values()) <= SLOTS, f"a slot of {node} is given twice"
                self._resume(order)
                self._report_start(node, jobs[order.job])
            case StopWorkers() if order.job not in jobs:
                self._tell(node, WorkersStopped(order.request, order.job, order.generation))
            case StopWorkers():
                ranks = jobs[order.job]
                training = self.trainings[order.job]
                if not ranks.stop:
                    ranks.stopped_at = self.now + self.chance.uniform(0.0, LONGEST_STOP)
                ranks.stop = order
                if training.is_protected:
                    training.saved[training.place(ranks.roster)] = training.step

    def _resume(self, roster):
        training = self.trainings[roster.job]
        if roster.generation > training.generation:
            training.generation = roster.generation
            assert training.saved.get(training.place(roster), 0) == training.step, f"{roster.job} has lost steps"

    def _report_start(self, node, ranks):
        name = ranks.roster.job
        generation = ranks.roster.generation
        training = self.trainings[name]
        for member in ranks.members:
            self._tell(node, WorkerStarted(0, name, generation, member, f"{member}.{generation}", 9, 0.0, "", node))
        if training.directory is not None and f"{name}/0" in ranks.members:
            for may_fall in sorted({False, training.may_fall}):
                report = TrainingReport(training.directory, may_fall=may_fall)
                self._tell(node, RankReport(name, f"{name}/0", f"{name}/0.{generation}", report))

    def _train(self):
        for name, training in self.trainings.items():
            parts = {node: jobs[name] for node, jobs in self.nodes.items() if name in jobs and not jobs[name].stop}
            if len(parts) == training.spec.min_nodes and training.step < training.steps:
                training.step += 1
                for node, ranks in parts.items():
                    steps = dict.fromkeys(ranks.members, training.step)
                    self._tell(node, JobProgress(name, steps, {}, committed=steps, tracked=bool(training.directory)))

    # --- the promises, judged by what is stored

    def _in_state(self, *states):
        jobs = [job for job in self.records.values() if job.state in states]
        return sorted(jobs, key=lambda job: (-job.spec.priority, job.submitted_at))

    def _nodes_for(self, job):
        return set(job.pause.nodes if job.pause and job.pause.nodes else self.nodes)

    def _has_room(self, job, beside):
        """Whether a waiting job could start beside these jobs, on the nodes that no job before it waits for."""
        queue = self._in_state("PENDING")
        nodes = self._nodes_for(job).difference(*map(self._nodes_for, queue[: queue.index(job)]))
        used = Counter(slot.node for other in beside for slot in other.slots)
        return sum(SLOTS - used[node] >= job.spec.nproc_per_node for node in nodes) >= job.spec.min_nodes

    def _check_need(self, job):
        urgent = self.records[job.pause.urgent]
        staying = self._in_state("STARTING", "RUNNING")
        assert urgent.state == "PENDING"
        assert urgent.spec.priority > job.spec.priority
        assert self._has_room(urgent, staying), f"{job.spec.name} is paused in vain"
        assert not self._has_room(urgent, [*staying, job]), f"{job.spec.name} is paused without need"

    def _check_first_in_queue(self):
        """The first job starts if it has room, and gets room if the jobs that may be paused have it."""
        queue = self._in_state("PENDING")
        neglected = []
        for first in queue[:1] if self.now >= self.core.cluster.settles_at else ():
            staying = self._in_state("STARTING", "RUNNING")
            firm = [job for job in staying if not self._gives_way(job, first)]
            could_start = self._has_room(first, [job for job in self.records.values() if job.state not in ENDED])
            if could_start or (self._has_room(first, firm) and not self._has_room(first, staying)):
                neglected.append(first.spec.name)
        self._neglected_since = {name: self._neglected_since.get(name, self.now) for name in neglected}
        for name, since in self._neglected_since.items():
            assert self.now - since < PATIENCE, f"{name} waits without need"

    def _gives_way(self, job, urgent):
        training = self.trainings[job.spec.name]
        return training.is_protected and job.state == "RUNNING" and job.spec.priority < urgent.spec.priority
