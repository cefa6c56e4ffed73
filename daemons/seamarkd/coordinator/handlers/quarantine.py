"""Takes bad hosts out of use, moves jobs off them, and clears them again. ``model/nodes/quarantine.py`` decides.

A job leaves at a fault that it has on the host, when its ranks are interrupted anyway. If it runs and the host is in
quarantine, the node is drained, so that no step is lost. A job that has nowhere to go stays until it has. The records
of the nodes keep all state.
"""

from __future__ import annotations

import math
import signal
from collections import Counter
from collections.abc import Callable, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from seamark._base.shortening import listed, shortened
from seamark._protocol.messages import (
    NOT_THE_HOST,
    OTHER_NOTE,
    Cause,
    DrainNode,
    Failure,
    HardwareReport,
    MemberLost,
    Note,
    Slot,
    WorkerExited,
)
from seamarkd.common.detectors import QUARANTINE
from seamarkd.common.effects import Send
from seamarkd.common.hardware_signs import (
    LONGEST_SIGN,
    UNCHECKED,
    is_unplaced,
    names_the_hardware,
    sign_in_cause,
    sign_in_exit,
)
from seamarkd.common.jobs import ENDED
from seamarkd.coordinator.handlers.failures import Failures
from seamarkd.coordinator.handlers.node_history import NodeHistory
from seamarkd.coordinator.handlers.tcp_store import TcpStores
from seamarkd.coordinator.model.cluster import Cluster
from seamarkd.coordinator.model.effects import Effect, ToLighthouse, persist
from seamarkd.coordinator.model.jobs.job import Job, slot_of, slots_by_node
from seamarkd.coordinator.model.jobs.notes import add_coded_note
from seamarkd.coordinator.model.jobs.progress import has_progressed
from seamarkd.coordinator.model.nodes.node_states import DRAIN_FOR_QUARANTINE
from seamarkd.coordinator.model.nodes.placement import place
from seamarkd.coordinator.model.nodes.quarantine import (
    REPEATS,
    Case,
    Sign,
    Trial,
    decide,
    is_confirmed,
    period,
    span_of,
)

CHECKED_WITHIN = 300.0
"""Seconds after a fault within which a failed health check is taken as its cause."""
SAME_FAULT = 60.0
"""Seconds within which hardware symptoms of several ranks in one iteration count as a single host fault."""
LONGEST_DRAIN_REASON = 200

Drain = Callable[[float, bytes, DrainNode], list[Effect]]
EXPECT_INTERVAL = 1.0
"""Seconds for which a fault that names no host stands for later ones. Each rank of a job may report such a fault."""


class Source(NamedTuple):
    """The origin of a possible hardware fault. ``process`` is empty if the process reported it and keeps running."""

    job: str
    generation: int
    iteration: int
    rank: int
    process: str


class Quarantine:
    """Handles the faults that may come from the hardware.

    Args:
        drain: handles an operator's order to drain a node.
    """

    def __init__(
        self, cluster: Cluster, history: NodeHistory, failures: Failures, stores: TcpStores, drain: Drain
    ) -> None:
        self._cluster = cluster
        self._history = history
        self._failures = failures
        self._stores = stores
        self._drain = drain
        self._checking: dict[str, tuple[float, Job]] = {}
        """The time and job of the fault that triggered each node's health checks."""
        self._counted: dict[str, tuple[float, Source]] = {}
        """The time and origin of the last possible hardware fault counted for each node."""
        self._ended: dict[str, tuple[float, Source]] = {}
        """The time and origin of each job's last process failure that was not caused by a peer."""

    # --- what happens ----------------------------------------------------------------------------------------

    def exited(self, now: float, job: Job, report: WorkerExited) -> list[Effect]:
        """Checks the exit of a current-generation worker for signs of a hardware fault.

        Call it before applying the restart policy, which may end the job.
        """
        slot = slot_of(job, report.member)
        if slot is None or report.node not in ("", slot.node):
            return []
        text = sign_in_exit(report)
        if not text and is_unplaced(report):
            return self._unplaced(now, job)
        source = Source(job.origin.submission, job.generation, report.iteration, slot.rank, report.incarnation)
        at, before = self._ended.get(job.spec.name, (-math.inf, source))
        if report.status == -signal.SIGABRT and now - at < SAME_FAULT and _is_same_fault(before, source):
            return []  # a library may abort without a word when its peer is gone
        if report.status:
            self._ended[job.spec.name] = now, source
        return self._sign(now, job, slot, text, source) if text else []

    def failed(self, now: float, job: Job, failure: Failure) -> list[Effect]:
        """Checks a failure from the lighthouse for signs of a hardware fault. ``exited`` handles process exits."""
        slot = slot_of(job, failure.member)
        if failure.kind != "faulted" or slot is None or slot.node != failure.node or job.state != "RUNNING":
            return []
        if text := sign_in_cause(failure.cause):
            source = Source(job.origin.submission, job.generation, failure.iteration, slot.rank, failure.incarnation)
            judged = self._sign(now, job, slot, text, source)
        else:
            judged = self._unplaced(now, job) if is_unplaced(failure.cause) else []
        leaves = failure.cause.kind in ("exception", "hang") and self.excuses(now, job, slot.node)
        return [*judged, *(self.move(now, job, slot.node) if leaves else [])]

    def reported(self, now: float, job: Job, member: str, report: HardwareReport) -> list[Effect]:
        """Handles a running worker's own report of a hardware fault on its host."""
        slot = slot_of(job, member)
        if slot is None:
            return []
        source = Source(job.origin.submission, job.generation, job.iteration, slot.rank, "")
        self._history.faulted(now, slot.node)
        text = shortened(f"reported: {report.evidence}", LONGEST_SIGN)
        return [*self._sign(now, job, slot, text, source), *self._drain_if_possible(now, slot.node)]

    def leave(self, now: float, job: Job, node: str, evidence: str) -> list[Effect]:
        """Moves a job off a node on a single piece of evidence.

        The limits on quarantining nodes still apply, and the job's behavior elsewhere decides if the node was at fault.
        """
        slot = next((slot for slot in job.slots if slot.node == node), None)
        if slot is None or node in self._cluster.quarantined or not self._can_move(now, job, node):
            return []
        sign = Sign(
            now + self._cluster.unix_offset, job.origin.submission, slot.group_rank, shortened(evidence, LONGEST_SIGN)
        )
        return [*self._judge(now, job, node, sign, repeats=1), *self._drain_if_possible(now, node)]

    def checked(self, now: float, node: str) -> list[Effect]:
        """Quarantines a node whose health check fails shortly after a fault, if the quarantine rules allow it."""
        known = self._cluster.nodes.get(node)
        if known is None or known.unhealthy in ("", UNCHECKED) or node not in self._checking:
            return []
        at, job = self._checking[node]
        if now - at > CHECKED_WITHIN or not self._history.is_known(node):
            return []
        evidence = f"after a failure of job {job.spec.name}, a health check failed: {known.unhealthy}"
        # A check is better evidence than any trial.
        is_on_trial = node in self._cluster.trials
        if not is_on_trial and decide(self._case(now, job, node, None)).kind != "quarantine":
            return []
        return self._quarantine(now, job, node, evidence, None)

    def undrained(self, now: float, node: str) -> None:
        """Clears a node's quarantine, trial and evidence after ``seamark undrain``."""
        self._checking.pop(node, None)
        self._history.clear(now, node, "by seamark undrain", keep=False)

    def tick(self, now: float) -> list[Effect]:
        """Ends trials, and moves the jobs that have found room."""
        self._checking = {node: check for node, check in self._checking.items() if now - check[0] <= CHECKED_WITHIN}
        self._ended = {job: ending for job, ending in self._ended.items() if now - ending[0] < SAME_FAULT}
        self.follow_trials(now)
        cluster = self._cluster
        effects = [effect for node in sorted(cluster.quarantined) for effect in self._drain_if_possible(now, node)]
        for name, node in list(cluster.nodes.items()):
            if node.draining.startswith(DRAIN_FOR_QUARANTINE) and name not in cluster.quarantined:
                effects += self._order(now, DrainNode(0, name, "", undo=True))
        return effects

    # --- verdicts --------------------------------------------------------------------------------------------

    def _unplaced(self, now: float, job: Job) -> list[Effect]:
        at, slots = job.network.checks_expected
        if slots is job.slots and now - at < EXPECT_INTERVAL:
            return []
        job.network.checks_expected = now, job.slots
        return self._expect_checks(now, job, list(slots_by_node(job)))

    def _expect_checks(self, now: float, job: Job, nodes: Sequence[str]) -> list[Effect]:
        self._checking |= dict.fromkeys(nodes, (now, job))
        return [effect for node in nodes for effect in self.checked(now, node)]

    def _sign(self, now: float, job: Job, slot: Slot, text: str, source: Source) -> list[Effect]:
        if job.shards is not None and source.process:
            # A bad batch crashes its reader several times, and is then left out. That would look like a cure.
            return self._expect_checks(now, job, [slot.node])
        at, before = self._counted.get(slot.node, (-math.inf, source))
        if now - at < SAME_FAULT and _is_same_fault(before, source):
            return []
        self._counted[slot.node] = now, source
        self._history.add_event(now, slot.node, "evidence", text, job.spec.name, slot.rank)
        sign = Sign(now + self._cluster.unix_offset, job.origin.submission, slot.group_rank, f"rank {slot.rank} {text}")
        # What a running process tells is about its host, and the job can leave only by a drain.
        may_be_the_script = bool(source.process) and not names_the_hardware(text)
        judged = self._judge(now, job, slot.node, sign, may_be_the_script=may_be_the_script)
        return [*judged, *self._expect_checks(now, job, [slot.node])]

    def _judge(
        self, now: float, job: Job, node: str, sign: Sign, repeats: int = REPEATS, *, may_be_the_script: bool = False
    ) -> list[Effect]:
        history = self._history
        if not history.is_known(node):
            return []
        history.add_sign(node, sign)
        self.follow_trials(now, failing=job)
        case = self._case(now, job, node, sign)._replace(repeats=repeats, can_wait=may_be_the_script)
        verdict = decide(case)
        # The search for room goes through all nodes, so it is made only when it matters.
        if verdict.kind == "trial" and not self._can_move(now, job, node):
            verdict = decide(case._replace(can_wait=False))
        if verdict.kind == "watch":
            return []
        if verdict.kind == "script":
            return self._blame_script(now, job, node, sign, verdict.left)
        if not verdict.signs:
            trial = self._cluster.trials[node]
            return self._quarantine(now, job, node, f"{trial.evidence}; then {_evidence(job, [sign])}", trial)
        evidence, span = _evidence(job, verdict.signs), span_of(verdict.signs)
        for left in verdict.left:
            # Both hosts are tried from now on, for equally long.
            span = self._cluster.trials[left].span
            history.set_trial(left, replace(self._cluster.trials[left], began=sign.at))
        trial = Trial(job.spec.name, job.origin.submission, sign.group, len(verdict.signs), span, evidence=evidence)
        if verdict.kind == "quarantine":
            return self._quarantine(now, job, node, evidence, trial)
        history.set_trial(node, trial)
        history.add_event(
            now, node, "trial", f"{evidence}; the job leaves, to see whether its failures end", trial.name
        )
        return self._tell(job, f"the job leaves node {node}, to see whether its failures end: {evidence}")

    def _blame_script(self, now: float, job: Job, node: str, sign: Sign, left: Sequence[str]) -> list[Effect]:
        for suspect in (node, *left):
            self._history.excuse(suspect, job.origin.submission)
        for cleared in left:
            self._history.clear(
                now, cleared, f"the failure of job {job.spec.name} came again on node {node}", keep=True
            )
        so = f"{listed(sorted(left))} {'are' if len(left) > 1 else 'is'} cleared"
        went_on = f"the failure came again on node {node} ({sign.text}), so {so}"
        return (
            self._tell(job, f"the cause is the script or its data, not a host: {went_on}", NOT_THE_HOST) if left else []
        )

    def _case(self, now: float, job: Job, node: str, sign: Sign | None) -> Case:
        cluster, history = self._cluster, self._history
        return Case(
            node=node,
            sign=sign,
            signs={name: record.signs for name, record in history.records.items() if record.signs},
            quarantined=cluster.quarantined,
            trials=cluster.trials,
            nodes=sum(record.state != "left" or bool(record.quarantine) for record in history.records.values()),
            groups={slot.group_rank for slot in job.slots},
            can_compare=len(slots_by_node(job)) > 1 or self._can_move(now, job, node),
        )

    def _quarantine(self, now: float, job: Job, node: str, evidence: str, trial: Trial | None) -> list[Effect]:
        self._history.quarantine(now, node, evidence, trial)
        if job.state in ENDED or node not in slots_by_node(job):
            return []
        then = "the job leaves it" if self._can_move(now, job, node) else "the job stays until another node is free"
        return self._tell(job, f"node {node} is in quarantine, and {then}: {evidence}")

    def _tell(self, job: Job, text: str, code: str = OTHER_NOTE) -> list[Effect]:
        is_new = add_coded_note(job.texts.notes, job.texts.coded_notes, Note(text, code))
        return [persist(job), *self._cluster.notify_followers(job)] if is_new else []

    def follow_trials(self, now: float, failing: Job | None = None) -> None:
        """Starts timing a trial once its job runs without the suspect node, and concludes trials that are over."""
        history, at = self._history, now + self._cluster.unix_offset
        for node, trial in list(self._cluster.trials.items()):
            job = self._cluster.jobs.get(trial.name)
            if job is None or job.origin.submission != trial.job:
                if trial.name not in self._cluster.reserved:
                    history.clear(now, node, f"nothing is known of job {trial.name} any more", keep=True)
            elif job.state in ENDED:
                is_enough = job.state == "SUCCEEDED" and node in self._cluster.quarantined
                if is_confirmed(trial, at, len(slots_by_node(job)), is_success_enough=is_enough):
                    self._confirm(now, node, trial)
                else:
                    why = f"job {trial.name} has ended before it showed that its failures came from this host"
                    history.clear(now, node, why, keep=True)
            elif self._is_needed(job, node, trial):
                history.clear(now, node, f"job {trial.name} would wait for ever without this host", keep=True)
            elif not trial.began:
                if (job.state == "RUNNING" or job is failing) and node not in slots_by_node(job):
                    history.set_trial(node, replace(trial, began=at))
            elif at - trial.began > period(trial.span) and trial.group < len(slots_by_node(job)):
                self._confirm(now, node, trial)

    def _is_needed(self, job: Job, node: str, trial: Trial) -> bool:
        """Whether a node's trial must be abandoned because the job can't run without the node.

        A job is not stalled for a node that other jobs may use, or for a trial that has not started.
        """
        if node in self._cluster.quarantined:
            return not trial.began and job.state == "PENDING"
        return len(job.slots) < job.spec.min_ranks

    def _confirm(self, now: float, node: str, trial: Trial) -> None:
        if evidence := self._cluster.quarantined.get(node):
            self._history.quarantine(now, node, evidence, None)
        elif trial.signs >= REPEATS:
            self._history.quarantine(now, node, f"{trial.evidence}, and then ran well on another node", None)
        else:
            self._history.clear(now, node, "one failure is not enough for a quarantine", keep=True)

    # --- moves -----------------------------------------------------------------------------------------------

    def _can_move(self, now: float, job: Job, node: str) -> bool:
        """Whether the job could run without this node, and would not lose all its work."""
        cluster = self._cluster
        is_unsaved = (
            (job.script.tracked or job.script.wrapped)
            and has_progressed(job)
            and not job.saves.checkpoint
            and not job.saves.disks
        )
        if len(slots_by_node(job)) == 1 and is_unsaved and len(job.restart.progress.faults) < REPEATS - 1:
            # Its state may be only in this host's memory, and it is still making progress.
            return False
        free = cluster.free(now, job)
        doubted = {node, *cluster.quarantined, *cluster.trials}
        others = {name: count for name, count in free.items() if name not in doubted}
        return place(job.spec, others, cluster.links) is not None

    def excuses(self, now: float, job: Job, node: str) -> bool:
        """Returns whether the job should leave this node and, if so, refunds the restarts that it spent there."""
        if node not in self._cluster.avoided(job) or node not in slots_by_node(job):
            return False
        if not self._can_move(now, job, node):
            return False
        count = sum(sign.job == job.origin.submission for sign in self._history.records[node].signs)
        job.restart.budget.refund(count)
        job.restart.progress.forgive()
        job.restart.failed_starts = 0
        return True

    def move(self, now: float, job: Job, node: str, ended: WorkerExited | None = None) -> list[Effect]:
        """Moves ranks off a node after a fault, if the other ranks keep running.

        A restart of all workers needs no move, because placement avoids the node.
        """
        joinable = job.spec.policy == "replace" and (job.script.wrapped or job.spec.independent)
        if job.state != "RUNNING" or not joinable or node not in slots_by_node(job):
            return []
        cluster = self._cluster
        why = f"node {node} is {'in quarantine' if node in cluster.quarantined else 'on trial'}"
        effects: list[Effect] = [ToLighthouse(loss) for loss in self._losses(now, job, node, why, ended)]
        effects += self._failures.node_lost(now, job, node, cut_off=why)
        if job.state != "RUNNING" or node in slots_by_node(job):
            return effects
        if node != job.tcp_store.node:
            return [*effects, *cluster.stop_leftovers(job, node)]
        # The roster ends its workers at once. The rest of the job ends there when another node has the TCPStore.
        sentence = job.texts.sentence
        activity = job.texts.activity
        job.tcp_store.refusals[node] = why
        effects += [*cluster.to_node(node, cluster.roster(now, job)), *self._stores.move(now, job)]
        job.texts.say(sentence, activity)
        return effects

    def _losses(self, now: float, job: Job, node: str, why: str, ended: WorkerExited | None) -> list[MemberLost]:
        """Builds the ``MemberLost`` reports that make the lighthouse drop the job's processes on a node."""
        slots = [slot for slot in job.slots if slot.node == node and slot.member not in job.ranks.finished]
        found = [
            (slot.member, job.processes[slot.member].incarnation) for slot in slots if slot.member in job.processes
        ]
        if ended is not None and ended.replacement:
            # The agent has named a replacement to the lighthouse, and may not have started it yet.
            found.append((ended.member, ended.replacement))
        return [
            MemberLost(
                request=self._cluster.next_request(),
                job=job.spec.name,
                generation=job.generation,
                member=member,
                incarnation=incarnation,
                cause=Cause(kind="node", text=why),
                occurred_at=-1.0,
                detected_at=now,
                detector=QUARANTINE,
                node=node,
            )
            for member, incarnation in dict.fromkeys(found)
        ]

    def _drain_if_possible(self, now: float, node: str) -> list[Effect]:
        """Drains a quarantined node if all of its jobs have room elsewhere.

        To avoid disturbing healthy jobs, the node must be on trial for one of them or, without a trial, fail its health
        checks.
        """
        cluster = self._cluster
        if node not in cluster.quarantined or not cluster.beats(now, node) or cluster.nodes[node].draining:
            return []
        names, trial = cluster.jobs_on(node), cluster.trials.get(node)
        fails_checks = cluster.nodes[node].unhealthy not in ("", UNCHECKED)
        if not names or not (trial.name in names if trial is not None else fails_checks):
            return []
        jobs = [cluster.jobs[name] for name in names]
        if not all(job.state == "RUNNING" and self._can_move(now, job, node) for job in jobs):
            return []
        for job in jobs:
            self.excuses(now, job, node)
        reason = shortened(f"{DRAIN_FOR_QUARANTINE}{self._history.records[node].quarantine}", LONGEST_DRAIN_REASON)
        return self._order(now, DrainNode(0, node, reason))

    def _order(self, now: float, order: DrainNode) -> list[Effect]:
        """Issues a drain or undrain order as an operator would, and drops the reply meant for the operator."""
        return [effect for effect in self._drain(now, b"", order) if not isinstance(effect, Send) or effect.to]


def _is_same_fault(first: Source, second: Source) -> bool:
    """Whether two reports stem from one host fault.

    A fault may hit several ranks, and an exception may be followed by the exit of its process.
    """
    is_same_run = first[:3] == second[:3]
    return is_same_run and (first.rank != second.rank or first.process == second.process != "")


def _evidence(job: Job, signs: Sequence[Sign]) -> str:
    texts = Counter(sign.text for sign in signs)
    what = "; ".join(f"{text} ({count} times)" if count > 1 else text for text, count in texts.most_common(REPEATS))
    earlier = " and earlier ones" if any(sign.job != job.origin.submission for sign in signs) else ""
    return f"in job {job.spec.name}{earlier}, {what}"
