"""Finds out which jobs are running after the coordinator is restored from a backup, by asking the nodes.

Jobs that are not decided yet, or left alone, are not among the cluster's jobs, so no other part acts on them. Their
slots are reserved. Reports about undecided jobs get no acknowledgement, so the agents repeat them until the job is
taken over. ``adoption.py`` has the rules.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from seamark._base.shell import seamark_command
from seamark._protocol.messages import (
    IS_OTHERWISE_BUSY,
    OTHER_END,
    Acknowledged,
    DecisionsRequest,
    FollowJob,
    Incident,
    IncidentsRequest,
    JobStatus,
    ListLogs,
    Message,
    ReadLog,
    Refused,
    Roster,
    SignalJob,
    SnapshotRequest,
    StopJob,
    WorkerExited,
    WorkerStarted,
)
from seamarkd.common.effects import Send
from seamarkd.common.jobs import ENDED
from seamarkd.coordinator.handlers.adoption import (
    SETTLE_TIME,
    OpenJob,
    adopted,
    assigned_gpus,
    decide,
    ended_unseen,
    newest_roster,
    present_members,
)
from seamarkd.coordinator.handlers.lifecycle import Lifecycle
from seamarkd.coordinator.handlers.nodes import Nodes
from seamarkd.coordinator.model.cluster import Cluster
from seamarkd.coordinator.model.effects import Effect, ToLighthouse, persist
from seamarkd.coordinator.model.jobs.job import Job
from seamarkd.coordinator.model.jobs.record import JobRecord
from seamarkd.coordinator.model.jobs.status import status
from seamarkd.coordinator.model.nodes.gpus import uses_of
from seamarkd.coordinator.shards.records import SavedShards

log = logging.getLogger(__name__)

OF_USERS = (DecisionsRequest, FollowJob, IncidentsRequest, ListLogs, ReadLog, SignalJob, StopJob)

TakeOver = Callable[[float, JobRecord, list[Incident], SavedShards | None], Job]
"""Adds a job to the cluster's jobs, as after any restart of the coordinator."""


class Inventory:
    """The jobs that a restored coordinator has to ask about.

    Args:
        cluster: the shared state.
        nodes: introduces nodes again when their job was taken over.
        lifecycle: ends a job that a user cancels.
        take_over: adds a job to the cluster's.
    """

    def __init__(self, cluster: Cluster, nodes: Nodes, lifecycle: Lifecycle, take_over: TakeOver) -> None:
        self._cluster = cluster
        self._nodes = nodes
        self._lifecycle = lifecycle
        self._take_over = take_over
        self._began, self._is_first = 0.0, False
        self.jobs: dict[str, OpenJob] = {}
        self._ended_in_copy: set[str] = set()
        """Submissions that had ended in the copy. A newer job may have their name."""
        self._unseen: dict[str, OpenJob] = {}
        """Jobs marked as ended because no node reported them. A late node may still report such a job."""

    def begin(self, now: float, *, first: bool = True) -> None:
        """Starts asking nodes for their jobs, because the database was restored from a backup.

        ``first`` is true if no coordinator has asked since the restore. Later coordinators accept new jobs immediately.
        """
        self._cluster.asks_for_jobs = True
        self._began, self._is_first = now, first

    def keep(self, now: float, record: JobRecord, incidents: list[Incident]) -> None:
        """Holds a job from the backup until the nodes' reports show whether it is still running."""
        if record.state in ENDED:
            self._ended_in_copy.add(record.submission)
            return
        self._put(record.spec.name, OpenJob(now, record, incidents, user=record.user))

    # --- what the nodes tell ---------------------------------------------------------------------------------

    def has_asked(self, node: str) -> bool:
        """Whether this node was asked for its jobs and has not finished reporting.

        Only such nodes may send a roster.
        """
        known = self._cluster.nodes.get(node)
        return self._cluster.asks_for_jobs and known is not None and not known.told_jobs

    def told(self, now: float, route: bytes, roster: Roster) -> list[Effect]:
        """Records an agent's report of a job on its node."""
        node = self._cluster.node_at(route)
        if node is None or not self.has_asked(node):
            return []
        user = self._cluster.nodes[node].user
        known = self._cluster.jobs.get(roster.job)
        if known is not None and not self._is_new(known, roster):
            return self._end_other_ranks(known, node, roster)
        job = self.jobs.get(roster.job) or self._unknown(now, known, roster, user)
        if job.user == user:
            job.rosters[node] = roster
            self._put(roster.job, job)
        return []

    def _is_new(self, known: Job, roster: Roster) -> bool:
        """Whether the roster shows running ranks for a job that the coordinator has as queued or ended."""
        if not roster.present:
            return False
        if known.state == "PENDING":
            return roster.submission == known.origin.submission
        if known.state not in ENDED:
            return False
        return known.ending.has_ended_unseen or (
            roster.submission != known.origin.submission and known.origin.submission in self._ended_in_copy
        )

    def _unknown(self, now: float, known: Job | None, roster: Roster, user: str) -> OpenJob:
        """Returns the ``OpenJob`` for a job that is reported for the first time, with any data from the backup."""
        unseen = self._unseen.pop(roster.job, None)
        if unseen is not None and unseen.record is not None and unseen.record.submission == roster.submission:
            unseen.since = now
            return unseen
        if known is not None and known.state == "PENDING":
            del self._cluster.jobs[roster.job]
            return OpenJob(now, persist(known).record, user=user)
        return OpenJob(now, user=user)

    def _end_other_ranks(self, known: Job, node: str, roster: Roster) -> list[Effect]:
        """Stops stale ranks on a returning node, so that no rank runs twice.

        They belong to a job that now runs elsewhere or was resubmitted.
        """
        same = (roster.submission, roster.generation) == (known.origin.submission, known.generation)
        has_place = known.state not in ENDED and any(slot.node == node for slot in known.slots)
        if same or not roster.present or has_place:
            # A node with a place in the job gets the present roster, and ends older ranks by itself.
            return []
        return self._cluster.stop_leftovers(known, node)

    # --- what others ask -------------------------------------------------------------------------------------

    def concerns(self, now: float, message: Message, name: str) -> bool:
        """Whether a message about job ``name`` must go to ``Inventory.handle`` instead of the usual handler.

        A job that has ended in the copy may run again: a command that follows it must not get the earlier result.
        """
        if isinstance(message, Roster) or not name:
            return False
        if name in self.jobs:
            return True
        known = self._cluster.jobs.get(name)
        return self.asks(now) and (known is None or (known.state in ENDED and isinstance(message, FollowJob | StopJob)))

    def asks(self, now: float) -> bool:
        """Whether the coordinator is still waiting for nodes to report jobs. No new job is accepted until then."""
        return self._is_first and now < self._began + SETTLE_TIME

    def handle(self, now: float, route: bytes, message: Any) -> list[Effect]:
        """Handles a message about an undecided or unmanaged job. Senders that get no answer retry."""
        job = self.jobs.get(message.job)
        if job is None:
            return []
        match message:
            case StopJob():
                return self._stop(now, route, job, message)
            case FollowJob():
                return [Send(route, self._status(now, message.job, job, message.request))]
            case DecisionsRequest() | IncidentsRequest() | ListLogs() | ReadLog() | SignalJob() if job.left_alone:
                why = f"the coordinator does not control job {message.job}: {job.left_alone}"
                return [Send(route, Refused(message.request, "BAD_REQUEST", why))]
            case WorkerStarted() | WorkerExited() if job.left_alone:
                if isinstance(message, WorkerExited) and not message.replacement:
                    self._exited(message.job, job, message.member)
                return [Send(route, Acknowledged(message.request))]
        return []

    def _exited(self, name: str, job: OpenJob, member: str) -> None:
        """Removes an exited rank from an unmanaged job."""
        for node, roster in job.rosters.items():
            job.rosters[node] = replace(roster, present=[name for name in roster.present if name != member])
        self._put(name, job)

    def _stop(self, now: float, route: bytes, job: OpenJob, request: StopJob) -> list[Effect]:
        """Cancels an undecided or unmanaged job, which may still be running on its nodes."""
        taken = self._take(now, request.job, job, replace(adopted(job, now), state="RUNNING"))
        taken.places.former_nodes |= job.rosters.keys()
        code = request.code or OTHER_END
        ended = self._lifecycle.end(now, taken, "CANCELLED", f"stopped: {request.reason}", code=code)
        return [*ended, Send(route, status(taken, now, request.request))]

    def foreign(self, guest: str, message: Message) -> bool:
        """Whether a request of a guest of a shared cluster is about another user's job."""
        job = self.jobs.get(getattr(message, "job", ""))
        return job is not None and isinstance(message, OF_USERS) and job.user != guest

    def statuses(self, now: float) -> list[JobStatus]:
        """Returns the status of each undecided or unmanaged job, for ``seamark status``."""
        return [replace(self._status(now, name, job, 0), log_tail=[]) for name, job in self.jobs.items()]

    def _status(self, now: float, name: str, job: OpenJob, request: int) -> JobStatus:
        present = present_members(job)
        places = newest_roster(job) or job.record
        sentence = decide(job, self._heard(now), self._waited(now, job)).why
        notice = ""
        if job.left_alone:
            sentence = f"runs without the coordinator, which was restored from a copy: {job.left_alone}"
            notice = f"{sentence}. No rank is replaced after a failure. To end it: {seamark_command('cancel', name)}"
        return JobStatus(
            request=request,
            job=name,
            state="RUNNING",
            generation=max(places.generation, 0) if places else 0,
            iteration=-1,
            alive=len(present),
            world_size=len(places.slots) if places else len(present),
            restarts=0,
            process_restarts=0,
            step=0,
            pids={},
            sentence=sentence,
            notice=notice,
            result="",
            log_tail=[],
            incidents=0,
            running_for=max(0.0, now - job.since),
            activity=IS_OTHERWISE_BUSY,
        )

    # --- decisions -------------------------------------------------------------------------------------------

    def tick(self, now: float) -> list[Effect]:
        """Decides the jobs about which enough is known."""
        effects: list[Effect] = []
        for name, job in list(self.jobs.items()):
            decision = decide(job, self._heard(now), self._waited(now, job))
            if decision.kind == "leave" and decision.why != job.left_alone:
                job.left_alone = decision.why
                log.error("the job is left alone: %s", decision.why, extra={"job": name})
            elif decision.kind == "adopt":
                effects += self._adopt(now, name, job)
            elif decision.kind == "ended":
                effects += self._end(now, name, job, decision.why)
        return effects

    def _heard(self, now: float) -> set[str]:
        return {node for node in self._cluster.nodes if self._cluster.has_told(now, node)}

    def _waited(self, now: float, job: OpenJob) -> float:
        return now - max(self._began, job.since)

    def _take(self, now: float, name: str, job: OpenJob, record: JobRecord) -> Job:
        """Hands a decided job over to the other parts of the coordinator."""
        del self.jobs[name]
        self._reserve(name)
        known = job.record is not None and job.record.submission == record.submission
        return self._take_over(now, record, job.incidents if known else [], job.shards if known else None)

    def _adopt(self, now: float, name: str, job: OpenJob) -> list[Effect]:
        taken = self._take(now, name, job, adopted(job, now))
        known = job.record is not None and job.record.submission == taken.origin.submission
        log.info(
            "the nodes run this job, and the coordinator has taken control of it", extra={"job": name, "in_copy": known}
        )
        # The nodes report their workers when they introduce themselves, and get the roster.
        self._nodes.ask_again({slot.node for slot in taken.slots} | {taken.tcp_store.node})
        ask = ToLighthouse(SnapshotRequest(self._cluster.next_request(), name))
        return [persist(taken, fresh=not known), *self._cluster.announce(now, taken), ask]

    def _end(self, now: float, name: str, job: OpenJob, why: str) -> list[Effect]:
        if newest_roster(job) is None and job.record is None:
            del self.jobs[name]
            self._reserve(name)
            return []
        record = job.record or adopted(job, now)
        if job.record is not None:
            self._unseen[name] = OpenJob(now, job.record, job.incidents, job.shards, user=job.user)
        job.shards = None
        ended = self._take(now, name, job, ended_unseen(record, why, now, job.rosters.keys()))
        log.warning("no node has this job, so it has ended", extra={"job": name})
        # A fork server or a TCPStore may be left.
        stops = [effect for node in sorted(job.rosters) for effect in self._cluster.stop_leftovers(ended, node)]
        return [persist(ended), *stops]

    # --- slots -----------------------------------------------------------------------------------------------

    def _put(self, name: str, job: OpenJob) -> None:
        self.jobs[name] = job
        self._reserve(name)

    def _reserve(self, name: str) -> None:
        """Reserves the slots and GPUs of an undecided or unmanaged job, or releases them once it is decided."""
        job = self.jobs.get(name)
        places: dict[str, int] = {}
        self._cluster.reserved_gpus.pop(name, None)
        if job is not None:
            known = newest_roster(job) or job.record
            if known is not None:
                uses = uses_of(self._cluster, known.spec, known.slots, assigned_gpus(job))
                self._cluster.reserved_gpus[name] = list(uses)
                for slot in known.slots:
                    places[slot.node] = places.get(slot.node, 0) + 1
        if places:
            self._cluster.reserved[name] = places
        else:
            self._cluster.reserved.pop(name, None)
