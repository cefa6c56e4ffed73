"""The nodes and jobs that the coordinator knows, the free slots, the counts for its metrics, and its messages to nodes.

All handlers share this. It makes no decision about a job: see ``handlers/lifecycle.py`` and ``handlers/failures.py``.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import get_args, get_type_hints

from msgspec import Struct, field
from msgspec.structs import replace

from seamark._base.environment import COMMAND
from seamark._protocol.messages import (
    CONTINUED_WITHOUT,
    INCIDENT_OUTCOMES,
    OUTCOMES,
    REPAIRED,
    REPLACED,
    Cause,
    Failure,
    FailureEvent,
    GpuUse,
    Incident,
    Message,
    NodeGpus,
    Roster,
    StopWorkers,
)
from seamarkd.common.detectors import follows_from_peer, is_planned
from seamarkd.common.effects import Send
from seamarkd.common.jobs import ENDED
from seamarkd.common.timeline import pause, repeated_steps
from seamarkd.coordinator.model.effects import Effect, NotifyFollowers, ToLighthouse, persist
from seamarkd.coordinator.model.failures.drill import with_stage
from seamarkd.coordinator.model.failures.interruptions import as_drill
from seamarkd.coordinator.model.failures.outcomes import decisions
from seamarkd.coordinator.model.jobs.job import Job, demand, slot_index, slots_by_node
from seamarkd.coordinator.model.nodes.expected_hosts import ExpectedHosts
from seamarkd.coordinator.model.nodes.links import Link
from seamarkd.coordinator.model.nodes.node_states import NO_FAULTS
from seamarkd.coordinator.model.nodes.placement import beside_other_programs, leaves_the_choice
from seamarkd.coordinator.model.nodes.quarantine import Trial
from seamarkd.coordinator.model.training.accounting import is_fault
from seamarkd.metrics.reading import Histogram

FAULTS = tuple(kind for kind in get_args(get_type_hints(Cause)["kind"]) if kind not in NO_FAULTS)
"""The causes of faults."""
ENDINGS = ("SUCCEEDED", "FAILED", "ABORTED", "CANCELLED")
RECOVERY_LIMITS = (0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0)
COMMIT_LIMITS = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1.0, 5.0)
NODE_SILENT = 10.0
"""Seconds without a heartbeat after which a node gets no new work, and the end of a job does not wait for it."""
ROSTER_RETRY = 0.5
"""Seconds after which a roster that the lighthouse has not acknowledged is sent again."""
STOP_GRACE = 10.0
"""Seconds between SIGTERM and SIGKILL when all workers are stopped."""
SUSPENDED = "the coordinator's host shuts down"
ANSWER_LOST_AFTER = 5.0
"""Seconds after which a node that has not reported its jobs on request counts as told: a message may be lost."""
REQUEST_SHIFT = 32


class Counts:
    """Counters and histograms for the coordinator's metrics.

    All start at 0, so that Prometheus sees the first increase.
    """

    def __init__(self) -> None:
        self.faults = dict.fromkeys(FAULTS, 0)
        self.function_restarts = 0
        self.outcomes = dict.fromkeys(INCIDENT_OUTCOMES, 0)
        self.repeated_steps = 0
        self.verdicts = dict.fromkeys(OUTCOMES, 0)
        self.endings = dict.fromkeys(ENDINGS, 0)
        self.recoveries = Histogram(RECOVERY_LIMITS)
        self.commits = Histogram(COMMIT_LIMITS)
        self.failed_commits = 0

    def failed(self, incident: Incident, failure: Failure) -> None:
        """Counts at most one fault per incident, so that the metric agrees with ``seamark report``.

        Errors that only report a lost peer are not faults, and neither are ranks leaving a draining node.
        """
        if self._is_fault(failure) and sum(map(self._is_fault, incident.failures)) == 1:
            self.faults[failure.cause.kind] += 1

    def _is_fault(self, failure: Failure) -> bool:
        return failure.cause.kind in self.faults and not follows_from_peer(failure.cause) and not is_planned(failure)

    def decided(self, incident: Incident, outcome: str) -> None:
        """Counts the outcome of an incident, and whether the ranks that were left have begun their function again."""
        self.outcomes[outcome] += 1
        is_answered = incident.next_iteration > 0 and outcome in (REPLACED, CONTINUED_WITHOUT)
        self.function_restarts += outcome == REPAIRED or is_answered

    def recovered(self, incident: Incident) -> None:
        """Counts the pause and the repeated steps of a fault after which all ranks compute again."""
        if is_fault(incident):
            self.recoveries.add(pause(incident))
            self.repeated_steps += max(0, repeated_steps(incident))


class Node(Struct):
    """A host whose agent has registered with the coordinator."""

    route: bytes
    slots: int
    last_beat: float
    address: str = ""
    """The address that other daemons probe to see whether the host is up."""
    draining: str = ""
    """Why the node drains: it gets no workers, and its workers leave."""
    unhealthy: str = ""
    """Why the node gets no workers, except replacements of its own."""
    software: str = ""
    """The release and the commit of the node's agent."""
    user: str = ""
    """The guest of a shared cluster whose jobs the node runs; empty for the cluster's owner."""
    refused: dict[str, int] = field(default_factory=dict)
    """By reason: how many requests of workers its agent refused."""
    refused_at: dict[str, float] = field(default_factory=dict)
    """When the agent last refused a worker's request, by reason."""
    told_jobs: bool = False
    """Whether the node's agent has reported its jobs. Only a coordinator restored from a copy requests this."""
    introduced_at: float = 0.0
    gpus: NodeGpus | None = None
    role: str = ""
    """As in ``NodeHello``."""
    problems: list[str] = field(default_factory=list)
    """The node's problems as of its agent's last heartbeat."""


class Cluster:
    """All jobs and nodes. The epoch is the upper half of the request numbers, so that a restart repeats none."""

    def __init__(self, epoch: int) -> None:
        self.epoch = epoch
        self.nodes: dict[str, Node] = {}
        self.jobs: dict[str, Job] = {}
        self.unix_offset = 0.0
        """The offset that converts the ``now`` arguments to Unix time."""
        self.links: set[Link] = set()
        """Pairs of nodes that can't reach each other (``reachability.py``)."""
        self.quarantined: dict[str, str] = {}
        """The evidence against each quarantined node (``handlers/quarantine.py``)."""
        self.trials: dict[str, Trial] = {}
        """By node: the trial that has not ended yet (``quarantine.py``)."""
        self.suspects: dict[str, int] = {}
        """By node: how many of its recent faults may have come from its hardware. Such nodes are chosen last."""
        self.trouble = ""
        """Why the database can't be written now. New jobs are refused with this reason."""
        self.outlives_job = True
        """False if the coordinator ends with its only job. No successor then needs its records to continue that job."""
        self.account = ""
        """The login name under which a standing cluster runs the jobs of all but guests; empty for other clusters."""
        self.suspended = False
        """Whether the coordinator's host is shutting down, in which case no job is started."""
        self.standalone = False
        """Whether the cluster has a single node and no other can join."""
        self.expected: ExpectedHosts | None = None
        """Set if this coordinator serves one job, whose hosts a scheduler starts."""
        self.incarnation = ""
        """Distinguishes this start of a single-job coordinator from the coordinator on a replaced master host."""
        self.started_at = 0.0
        """When this coordinator began to listen."""
        self.settles_at = 0.0
        """The time until which a silent node may simply not have found this coordinator yet."""
        self.asks_for_jobs = False
        """This coordinator was restored from a copy, so the nodes may run jobs that it does not know."""
        self.reserved: dict[str, dict[str, int]] = {}
        """By job and node: slots of jobs that this coordinator does not control (``inventory.py``)."""
        self.reserved_gpus: dict[str, list[GpuUse]] = {}
        """The GPUs that belong to the slots in ``reserved``, by job."""
        self.counts = Counts()
        self._request = epoch << REQUEST_SHIFT
        self._names_by_route: dict[bytes, list[str]] = {}
        """The cache of ``nodes_at``; empty if a node has registered since its last call."""

    def next_request(self) -> int:
        """A new request number."""
        self._request += 1
        return self._request

    def beats(self, now: float, node: str) -> bool:
        """Whether the node has sent a heartbeat lately."""
        return node in self.nodes and now - self.nodes[node].last_beat < NODE_SILENT

    def register(self, name: str, node: Node) -> None:
        """Adds a node, or replaces the one of this name."""
        self.nodes[name] = node
        self._names_by_route.clear()

    def nodes_at(self, route: bytes) -> list[str]:
        """The nodes whose agent has this route."""
        if not self._names_by_route:
            for name, node in self.nodes.items():
                self._names_by_route.setdefault(node.route, []).append(name)
        return [name for name in self._names_by_route.get(route, ()) if name in self.nodes]

    def node_at(self, route: bytes) -> str | None:
        """The node whose agent has this route."""
        return next(iter(self.nodes_at(route)), None)

    def has_told(self, now: float, node: str) -> bool:
        """Whether it is known which jobs the node runs, as far as its agent can tell."""
        known = self.nodes.get(node)
        if known is None:
            return False
        return not self.asks_for_jobs or known.told_jobs or now - known.introduced_at > ANSWER_LOST_AFTER

    def serves(self, now: float, user: str) -> bool:
        """Whether an agent of this user is connected; an empty name means the cluster's own user."""
        return any(node.user == user and self.beats(now, name) for name, node in self.nodes.items())

    def drains(self, job: Job) -> bool:
        """Whether a node of the job drains."""
        return any(node in self.nodes and self.nodes[node].draining for node in slots_by_node(job))

    def used_slots(self, *, without: Job | None = None) -> dict[str, int]:
        """Slots that jobs use, by node."""
        used: dict[str, int] = {}
        for places in self.reserved.values():
            for node, count in places.items():
                used[node] = used.get(node, 0) + count
        for job in self.jobs.values():
            for node, count in self.slots_of(job).items() if job.state not in ENDED and job is not without else ():
                used[node] = used.get(node, 0) + count
        return used

    def slots_of(self, job: Job) -> Mapping[str, int]:
        """The slots that a job keeps from others, by node. A command that starts its own ranks keeps all."""
        counts = slots_by_node(job)
        if COMMAND not in job.spec.env:
            return counts
        return {node: self.nodes[node].slots if node in self.nodes else count for node, count in counts.items()}

    @property
    def is_one_host(self) -> bool:
        """Whether this is a shared cluster, whose nodes all have the slots of one host."""
        return any(node.user for node in self.nodes.values())

    def jobs_on(self, node: str) -> list[str]:
        """The jobs that have ranks on this node."""
        return [name for name, job in self.jobs.items() if job.state not in ENDED and node in slots_by_node(job)]

    def avoided(self, job: Job) -> set[str]:
        """Returns the nodes that the job should avoid.

        These are the quarantined nodes and, if the job is running a trial, all nodes on trial, which would confound its
        result.
        """
        has_trial = any(trial.job == job.origin.submission for trial in self.trials.values())
        return {*self.quarantined, *(self.trials if has_trial else ())}

    def free(self, now: float, job: Job) -> dict[str, int]:
        """Slots that other jobs leave free, by node. The nodes that the job is on come first.

        A job runs only on nodes of its own user. The nodes of a shared cluster are all on one host and share its slots.
        A job keeps a node that it avoids only if it is there already, and can't run without it.
        A command that starts its own ranks may use any GPU, so it shares no node with another job.
        A paused job gets only the nodes that it has left, unless one of them is out of use.
        """
        found = self._after_pause(now, job, self._free_on_usable_nodes(now, job))
        held = {node: len(gpus) for node in found if (gpus := self.held_gpus(job, node))}
        if not held:
            return found
        sizes = {node: self.nodes[node].slots for node in found}
        return beside_other_programs(demand(job, found), found, sizes, held)

    def held_gpus(self, job: Job, node: str) -> list[str]:
        """The GPUs of a node that the job should leave to other programs; none if it runs there, or names its own."""
        gpus = self.nodes[node].gpus
        if gpus is None or not gpus.held or node in slots_by_node(job) or not leaves_the_choice(job.spec.env, gpus):
            return []
        return gpus.held

    def _after_pause(self, now: float, job: Job, free: dict[str, int]) -> dict[str, int]:
        if job.places.pause is None or not job.places.pause.nodes:
            return free
        kept = {node: free[node] for node in job.places.pause.nodes if node in free}
        if len(kept) == len(job.places.pause.nodes):
            return kept
        # The missing node may not have found this coordinator yet.
        return kept | free if now >= self.settles_at else {}

    def _free_on_usable_nodes(self, now: float, job: Job) -> dict[str, int]:
        taken = self.used_slots(without=job)
        if self.is_one_host:
            taken = dict.fromkeys(self.nodes, sum(taken.values()))
        own, is_whole = [node for node in slots_by_node(job) if node in self.nodes], COMMAND in job.spec.env
        # One more sign puts a node on trial into quarantine, so it comes after all other suspects.
        doubts = self.suspects | dict.fromkeys(self.trials, math.inf)
        others = sorted(self.nodes, key=lambda name: doubts.get(name, 0)) if doubts else self.nodes
        found = {
            name: 0 if is_whole and taken.get(name) else self.nodes[name].slots - taken.get(name, 0)
            for name in dict.fromkeys([*own, *others])
            if self.beats(now, name)
            and self.has_told(now, name)
            and (not job.places.only_on or name in job.places.only_on)
            and not self.nodes[name].draining
            and (not self.nodes[name].unhealthy or name in self.quarantined)
            and self.nodes[name].user == job.origin.user
        }
        if not (avoided := self.avoided(job)):
            return found
        good = sum(count >= job.spec.nproc_per_node for name, count in found.items() if name not in avoided)
        needed = [name for name in own if name in avoided][: max(0, job.spec.min_nodes - good)]
        return {name: count for name, count in found.items() if name not in avoided or name in needed}

    def add_failure(self, now: float, job: Job, event: FailureEvent, *, alone: bool) -> bool:
        """Adds a failure to the job's incidents (see ``IncidentLog.failed``), and counts it. False if it is known."""
        event = replace(event, failure=as_drill(job, event.failure))
        if not job.incidents.failed(event, alone=alone):
            return False
        self.counts.failed(job.incidents.incidents[-1], event.failure)
        job.incident_dates.setdefault(job.incidents.count, now + self.unix_offset)
        job.incident_dates.pop(job.incidents.incidents[0].number - 1, None)
        return True

    def decide(self, job: Job, outcomes: Iterable[tuple[Incident, str]]) -> bool:
        """Records and counts the outcomes of incidents. Returns whether there were any."""
        decided = list(outcomes)
        for incident, outcome in decided:
            job.incidents.decide(incident.number, outcome)
            self.counts.decided(incident, outcome)
        return bool(decided)

    def settle_incidents(self, now: float, job: Job) -> list[Effect]:
        """Records the outcomes that follow from the job's present state; see ``outcomes.py``."""
        if not self.decide(job, decisions(job, now + self.unix_offset)):
            return []
        return [persist(job), *self.notify_followers(job)]

    def to_node(self, node: str, message: Message) -> list[Effect]:
        """Sends a message to one node, if it is known."""
        known = self.nodes.get(node)
        return [Send(known.route, message)] if known else []

    def to_nodes(self, job: Job, message: Message) -> list[Effect]:
        """Sends a message to all nodes of a job."""
        return [effect for node in slots_by_node(job) for effect in self.to_node(node, message)]

    def notify_followers(self, job: Job) -> list[Effect]:
        """Sends the job's status to its followers."""
        return [NotifyFollowers(job.spec.name)] if job.followers else []

    def stop_leftovers(self, job: Job, node: str) -> list[Effect]:
        """Stops workers of a job that may still run on a node where it has no slot any more.

        While a job that has run waits for hosts, the node keeps its fork server, which has the snapshots.
        """
        may_return = job.state == "PENDING" and job.generation >= 0 and node in job.places.former_nodes
        order = StopWorkers(0, job.spec.name, max(job.generation, 0), STOP_GRACE, final=not may_return)
        goes_on = job.state in ("STARTING", "RUNNING")
        return self.to_node(node, replace(order, succeeded=job.ending.outcome == "SUCCEEDED", goes_on=goes_on))

    def roster(self, now: float, job: Job) -> Roster:
        """Builds the ``Roster`` message with the job's current members."""
        index = slot_index(job)
        roles = {name: self.nodes[name].role for name in index.by_node if name in self.nodes}
        return Roster(
            request=self.next_request(),
            job=job.spec.name,
            generation=job.generation,
            policy=job.spec.policy,
            min_members=job.spec.min_ranks,
            slots=job.slots,
            store=job.tcp_store.address,
            master_addr=job.tcp_store.master_addr,
            master_port=job.tcp_store.master_port,
            base_iteration=job.iteration,
            join_timeout=job.spec.join_timeout,
            start_timeout=job.spec.start_timeout,
            allowance=job.restart.budget.remaining,
            spec=with_stage(job.spec, job.restart.drill, job.generation),
            running=job.state == "RUNNING",
            state=job.script.state_text,
            store_node=job.tcp_store.node,
            submission=job.origin.submission,
            placement=job.places.placement,
            gpus=job.places.gpus.copy(),
            started_placement=job.places.started_placement,
            roles=index.role_places(roles),
        )

    def roster_to_node(self, job: Job, node: str, roster: Roster) -> list[Effect]:
        """Sends the job's roster to one node. Most nodes of a large job get only their own slots and GPUs."""
        index = slot_index(job)
        if node in index.witnesses or node not in index.by_node:
            return self.to_node(node, roster)
        own = replace(
            roster,
            slots=index.by_node[node],
            gpus={node: job.places.gpus[node]} if node in job.places.gpus else {},
            roles={node: roster.roles[node]} if node in roster.roles else {},
            world_size=len(job.slots),
            node_count=len(index.by_node),
        )
        return self.to_node(node, own)

    def update_nodes(self, now: float, job: Job) -> list[Effect]:
        """Sends the roster to the nodes. If the lighthouse has yet to acknowledge it, they get it after that."""
        if job.ranks.roster_request:
            return []
        roster = self.roster(now, job)
        return [effect for node in slots_by_node(job) for effect in self.roster_to_node(job, node, roster)]

    def announce(self, now: float, job: Job) -> list[Effect]:
        """Sends the roster to the lighthouse. The nodes get it afterwards, because they report to the lighthouse."""
        job.ranks.roster_request = self.next_request()
        return self.announce_again(now, job)

    def announce_again(self, now: float, job: Job) -> list[Effect]:
        """Repeats the roster under the same request number, so that a late acknowledgement also counts."""
        job.ranks.roster_due = now + ROSTER_RETRY
        return [ToLighthouse(replace(self.roster(now, job), request=job.ranks.roster_request))]
