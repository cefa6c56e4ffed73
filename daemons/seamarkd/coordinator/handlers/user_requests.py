"""Requests of users, mostly from the command line: submit, follow and stop a job, and show the status.

If the same command is started on each host of a job, as for torchrun, the first submits the job and the others follow.
"""

from __future__ import annotations

import logging
import re
from pathlib import PurePath
from typing import Literal

import msgspec
from msgspec.structs import replace

from seamark._base.shell import shell_word
from seamark._base.shortening import shortened
from seamark._protocol.codec import MAX_BODY
from seamark._protocol.interfaces import host_of
from seamark._protocol.messages import (
    OTHER_END,
    CheckSummary,
    CoordinatorStatus,
    EarlierJob,
    FollowJob,
    Incident,
    Incidents,
    IncidentsRequest,
    JobSpec,
    JobStatus,
    NodeEvents,
    NodeEventsRequest,
    NodeStatus,
    Refused,
    ResumeCheck,
    StopJob,
    StopWorkers,
    Submission,
    SubmissionRequest,
    SubmitJob,
)
from seamarkd.common.effects import Send
from seamarkd.common.jobs import ENDED, LATE, shown_command
from seamarkd.common.one_account import serves_one_account
from seamarkd.common.worker_exits import preemption_grace
from seamarkd.coordinator.handlers.found_states import place_to_read
from seamarkd.coordinator.handlers.job_details import details_of_all
from seamarkd.coordinator.handlers.lifecycle import Lifecycle
from seamarkd.coordinator.handlers.node_history import NodeHistory
from seamarkd.coordinator.handlers.shard_requests import ShardRequests, invalid_options
from seamarkd.coordinator.model.cluster import STOP_GRACE, SUSPENDED, Cluster, Node
from seamarkd.coordinator.model.effects import DeleteJob, Effect, LoadPreviousRun, persist
from seamarkd.coordinator.model.jobs.job import Job, members, submitted
from seamarkd.coordinator.model.jobs.status import status
from seamarkd.coordinator.model.jobs.succession import continue_job, inherit
from seamarkd.coordinator.model.nodes.gpus import GpuUses
from seamarkd.coordinator.model.nodes.placement import beyond_a_guest, larger_than, refusal
from seamarkd.coordinator.shards.resume import PreviousRun, first_run, not_resumed, notice

FOLLOW_FOR = 10.0
"""Seconds for which a follower gets changes of a job without asking again."""
INCIDENTS_BYTES = MAX_BODY // 2
"""Maximum bytes of incidents in one answer. The oldest incidents are left out first."""
LISTED_TEXT = MAX_BODY // 8
"""Characters allowed for each of the five text fields in the job list, summed over all jobs.

A message of this size takes milliseconds.
"""
COMMAND_SHOWN = 200
"""Maximum length of a job's command in the status."""
ENDED_KEPT = 1_000
"""Maximum number of ended jobs that are kept. The oldest are deleted first."""

Code = Literal["READ_ONLY", "NAME_TAKEN", "BAD_REQUEST", "NO_SLOTS"]

log = logging.getLogger(__name__)
_encoded = msgspec.msgpack.Encoder().encode
SCRIPT = "SCRIPT or its arguments"
OF_THE_HOST = re.compile(
    r"(node|machine|host|process)[-_]?(rank|id|index|name|ip)$|^-*(rank|host|ip)$|local[-_]?addr(ess)?$", re.IGNORECASE
)
"""Options of scripts whose value differs between the hosts of a job."""


class UserRequests:
    """Handles users' requests to submit, follow, stop and inspect jobs."""

    def __init__(self, cluster: Cluster, shards: ShardRequests, lifecycle: Lifecycle, history: NodeHistory) -> None:
        self._cluster = cluster
        self._shards = shards
        self._lifecycle = lifecycle
        self._history = history

    def submit(self, now: float, route: bytes, request: SubmitJob, guest: str = "") -> list[Effect]:
        """Submits a job. A repeated request with the same submission id gets the job that exists."""
        if request.spec.name not in self._cluster.jobs and not request.books:
            return self.begin(now, route, request, None, guest)
        return self._answer_now(now, route, request, guest) or [LoadPreviousRun(route, request, guest)]

    def begin(
        self, now: float, route: bytes, request: SubmitJob, earlier: PreviousRun | None, guest: str = ""
    ) -> list[Effect]:
        """Creates and starts a submitted job. ``earlier`` is the previous run with the same name, or None."""
        if answer := self._answer_now(now, route, request, guest):
            return answer
        cluster, spec = self._cluster, request.spec
        known = cluster.jobs.get(spec.name)
        job = cluster.jobs[spec.name] = submitted(now, spec, request.submission, guest)
        # Workers of an earlier job of this name, on nodes that are away, are stopped when the nodes are back.
        job.places.former_nodes = set(known.places.former_nodes) if known is not None else set()
        job.data.books, job.data.previous_runs = request.books, earlier.previous_runs if earlier is not None else []
        kept = self._shards.take_over(job, earlier, request.resume) if earlier is not None else []
        if earlier is not None:
            lost = not_resumed(earlier, request.resume, independent=spec.independent)
            job.texts.notice = notice(earlier, kept, spec.argv) if kept else lost
        elif request.books or request.resume == "always":
            job.texts.notice = first_run(request.books)
        job.saves.unread = place_to_read(spec)
        job.origin.commands = {request.submission: request.host} if request.host else {}
        job.origin.submitter, job.origin.began_at = request.submitter, now + cluster.unix_offset
        job.origin.command = shortened(shown_command(spec), COMMAND_SHOWN)
        job.origin.resume = request.resume
        job.origin.variables = request.variables
        log.info("a job was submitted", extra={"job": spec.name, "user": guest or request.submitter or "unknown"})
        job.followers[route] = now + FOLLOW_FOR
        durable: list[Effect] = [*self._forget_oldest(), persist(job, fresh=True, kept=kept)]
        return [*durable, Send(route, status(job, now, request.request)), *self._lifecycle.start(now, job)]

    def _answer_now(self, now: float, route: bytes, request: SubmitJob, guest: str) -> list[Effect]:
        """The answer if the job exists already or can't be accepted; empty if it can begin."""
        known = self._cluster.jobs.get(request.spec.name)
        if known is not None and request.submission in (known.origin.submission, *known.origin.commands):
            known.followers[route] = now + FOLLOW_FOR
            return [Send(route, status(known, now, request.request))]
        if known is not None and known.origin.user == guest and belongs_to(now, known, request):
            if request.continues and (why := self._continue(known, request.continues)):
                return [Send(route, Refused(request.request, "POLICY", why))]
            known.followers[route] = now + FOLLOW_FOR
            known.origin.commands[request.submission] = request.host
            news = self._inherit(known, request)
            return [persist(known), Send(route, status(known, now, request.request)), *news]
        code, why = self._refusal(known, request, guest)
        return [Send(route, Refused(request.request, code, why))] if why else []

    def _continue(self, job: Job, earlier: EarlierJob) -> str:
        """Lets a job continue that of the previous master. Returns why it can't, or an empty text."""
        return continue_job(job, earlier) if self._cluster.expected else "its coordinator is no master"

    def _inherit(self, job: Job, request: SubmitJob) -> list[Effect]:
        """Takes the history that a command brings from the previous master."""
        cluster = self._cluster
        if request.history is None or cluster.expected is None or job.state in ENDED:
            return []
        has_changed = inherit(job, request.history, cluster.expected.any_master, cluster.unix_offset)
        return cluster.notify_followers(job) if has_changed else []

    def _refusal(self, known: Job | None, request: SubmitJob, guest: str) -> tuple[Code, str]:
        """Code and reason of the refusal; an empty reason if the job can begin."""
        cluster, spec = self._cluster, request.spec
        if (cluster.trouble and cluster.outlives_job) or cluster.suspended:
            return "READ_ONLY", f"no new jobs now: {cluster.trouble or SUSPENDED}"
        if cluster.account and not guest and request.submitter not in ("", cluster.account):
            return "BAD_REQUEST", serves_one_account(cluster.account, request.submitter)
        if known is not None and known.origin.user != guest:
            return "NAME_TAKEN", f"another user has a job named {spec.name}: give this one another name with --name"
        if known is not None and known.state not in ENDED:
            if request.host and (option := difference(known.spec, spec)):
                return (
                    "NAME_TAKEN",
                    f"a job named {spec.name} is running, and its command differs from this one in {option}: give "
                    "another job another --rdzv-id or --name, and the same job the same command on each host",
                )
            follow = f"follow it with seamark run --attach {shell_word(spec.name)}"
            return (
                "NAME_TAKEN",
                f"a job named {spec.name} is running: {follow}, or give this one another name with --name",
            )
        if cluster.expected and request.host and (known is None or known.state in ENDED):
            return "NAME_TAKEN", "the job has ended before this host could join it"
        if guest and request.books:
            # The coordinator would access the directory as its own user.
            return (
                "BAD_REQUEST",
                "--books: a shared cluster writes no copies for guests: use seamark run --standalone",
            )
        if why := refusal(spec) or invalid_options(spec):
            return "BAD_REQUEST", why
        slots = {name: node.slots for name, node in cluster.nodes.items() if node.user == guest}
        return "NO_SLOTS", larger_than(spec, slots) or (beyond_a_guest(spec, slots) if guest else "")

    def _forget_oldest(self) -> list[Effect]:
        jobs = self._cluster.jobs
        ended = sorted((job.ending.at, name) for name, job in jobs.items() if job.state in ENDED)
        forgotten = [name for _, name in ended[:-ENDED_KEPT]]
        for name in forgotten:
            del jobs[name]
        return [DeleteJob(name) for name in forgotten]

    def status(self, now: float, request: int) -> CoordinatorStatus:
        """Returns the status of all nodes and jobs. The shell fills in the fields about the daemon's process."""
        cluster, history = self._cluster, self._history
        history.update(now)
        used, gpus = cluster.used_slots(), GpuUses(cluster)
        return CoordinatorStatus(
            request=request,
            epoch=cluster.epoch,
            software="",
            pid=0,
            uptime=0.0,
            trouble=cluster.trouble,
            nodes=[
                history.described(now, _node_status(now, name, node, used.get(name, 0), gpus))
                for name, node in sorted(cluster.nodes.items())
                if not history.is_absent(name)
            ],
            jobs=[_listed(status(job, now), LISTED_TEXT // len(cluster.jobs)) for job in cluster.jobs.values()],
            members={job.spec.name: members(job) for job in cluster.jobs.values() if job.state not in ENDED},
            users={job.spec.name: job.origin.user for job in cluster.jobs.values() if job.origin.user},
            absent_nodes=history.absent(now),
            details=details_of_all(cluster, now),
            gpus=gpus.all,
            incarnation=cluster.incarnation,
        )

    def node_events(self, now: float, route: bytes, request: NodeEventsRequest) -> list[Effect]:
        """Answers with a node's event history. Nodes of guests have no history."""
        self._history.update(now)
        record = self._history.records.get(request.node)
        if record is None and request.node not in self._cluster.nodes:
            return [Send(route, Refused(request.request, "UNKNOWN_NODE", f"there is no node {request.node} here"))]
        return [Send(route, NodeEvents(request.request, request.node, record.events if record else []))]

    def follow(self, now: float, route: bytes, job: Job, request: FollowJob) -> list[Effect]:
        """Sends the job's status now, and after each change for a while."""
        job.followers[route] = now + FOLLOW_FOR
        return [Send(route, status(job, now, request.request))]

    def submission(self, now: float, route: bytes, job: Job, request: SubmissionRequest) -> list[Effect]:
        """Answers with what is needed to submit a stopped job again."""
        name = job.spec.name
        origin = job.origin
        if job.state not in ENDED:
            why = f"job {name} has not ended: follow it with seamark run --attach {shell_word(name)}"
        elif job.state == "SUCCEEDED":
            why = f"job {name} has succeeded, so there is nothing to resume"
        elif origin.variables is None:
            why = f"the cluster has no record of the environment of job {name}: run its command again"
        else:
            has_started = job.generation >= 0
            found = Submission(request.request, job.spec, origin.variables, origin.resume, job.data.books, has_started)
            return [Send(route, found)]
        return [Send(route, Refused(request.request, "BAD_REQUEST", why, name))]

    def incidents(self, now: float, route: bytes, job: Job, request: IncidentsRequest) -> list[Effect]:
        """The latest incidents of a job, and the verdicts on its resumes."""
        found = _latest(job.incidents.incidents)
        dates = [job.incident_dates.get(incident.number, -1.0) for incident in found]
        return [Send(route, Incidents(request.request, request.job, found, dates, job.checks.kept))]

    def stop(self, now: float, route: bytes, job: Job, request: StopJob) -> list[Effect]:
        """Cancels a job.

        A repeated request does not extend the deadline. It can only kill the workers, skip the emergency checkpoint, or
        end the commands that would have waited for a new master.
        """
        ends = job.state in ENDED or (job.state == "STOPPING" and job.ending.outcome != "PENDING")
        hosts = self._cluster.expected
        if not request.master_leaves:
            job.ending.awaits_master = False
        elif hosts is not None and not ends:
            job.ending.awaits_master = hosts.outlive_master(job.spec)
        code = request.code or OTHER_END
        effects = [] if ends else self._lifecycle.end(now, job, "CANCELLED", f"stopped: {request.reason}", code=code)
        grace = preemption_grace(job.spec.env, request.grace) if request.preempted else request.grace
        if effects and grace:
            job.ranks.stop_deadline += grace - STOP_GRACE
            effects = [_with_grace(effect, grace, interrupt=request.interrupt) for effect in effects]
        if (request.no_save or request.kill) and job.state == "STOPPING":
            order = replace(self._lifecycle.stop_order(job), no_save=request.no_save, kill=request.kill)
            effects += [
                effect for node in sorted(job.ranks.nodes_to_stop) for effect in self._cluster.to_node(node, order)
            ]
        return [*effects, Send(route, status(job, now, request.request))]


def _node_status(now: float, name: str, node: Node, used: int, gpus: GpuUses) -> NodeStatus:
    names = node.gpus.names if node.gpus else []
    unassigned = [gpu for gpu in names if not gpus.jobs(name, gpu)]
    held = node.gpus.held if node.gpus else []
    return NodeStatus(
        node=name,
        slots=node.slots,
        used=used,
        draining=node.draining,
        refused=node.refused,
        unhealthy=node.unhealthy,
        refused_ago={reason: max(0.0, now - at) for reason, at in node.refused_at.items()},
        software=node.software,
        gpus=names,
        free_gpus=[gpu for gpu in unassigned if gpu not in held],
        held_gpus=[gpu for gpu in unassigned if gpu in held],
        problems=node.problems,
        host=host_of(node.address),
    )


def _listed(job: JobStatus, room: int) -> JobStatus:
    """The status for a list of jobs: without log lines, and with long texts shortened."""
    texts = {name: shortened(getattr(job, name), room) for name in ("sentence", "notice", "result", "unsaved")}
    limit = room // max(1, len(job.notes))
    notes = [shortened(note, limit) for note in job.notes if job.state not in ENDED]
    coded = [replace(note, text=shortened(note.text, limit)) for note in job.coded_notes if notes]
    checks = job.checks and _listed_checks(job.checks, room)
    return replace(job, log_tail=[], notes=notes, coded_notes=coded, last_lines=[], checks=checks, **texts)


def _listed_checks(checks: CheckSummary, room: int) -> CheckSummary:
    def short(check: ResumeCheck) -> ResumeCheck:
        return replace(check, verdict=replace(check.verdict, text=shortened(check.verdict.text, room)))

    difference = checks.difference and short(checks.difference)
    return replace(checks, latest=[short(check) for check in checks.latest[-1:]], difference=difference)


def _with_grace(effect: Effect, grace: float, *, interrupt: bool) -> Effect:
    """Returns ``effect``, with this grace period in seconds and this first signal if it sends ``StopWorkers``."""
    if isinstance(effect, Send) and isinstance(effect.message, StopWorkers):
        return replace(effect, message=replace(effect.message, grace=grace, interrupt=interrupt))
    return effect


def _latest(incidents: list[Incident]) -> list[Incident]:
    """Returns as many of the latest incidents as fit into one answer, and at least the last one."""
    room, first = INCIDENTS_BYTES, len(incidents)
    while first > 0 and (room := room - len(_encoded(incidents[first - 1]))) >= 0:
        first -= 1
    return incidents[min(first, len(incidents) - 1) :] if incidents else []


def belongs_to(now: float, job: Job, request: SubmitJob) -> bool:
    """Whether this request comes from another host's command for the same run of the job.

    A host's second command for an ended job begins the next run: many users give every run the same ``--rdzv-id``.
    """
    if not request.host or difference(job.spec, request.spec):
        return False
    if job.state not in ENDED or job.ending.awaits_master:
        return True
    hosts = set(job.origin.commands.values())
    complete = len(hosts) >= job.spec.max_nodes
    return bool(hosts) and not complete and request.host not in hosts and now < job.ending.at + LATE


def difference(job: JobSpec, command: JobSpec) -> str:
    """Returns the option in which a command differs from the job's; empty if it may be the same job on another host.

    The hosts may have the same files in different directories. The text has no values, which may be secret.
    """
    if (job.min_nodes, job.max_nodes) != (command.min_nodes, command.max_nodes):
        return "--nnodes"
    if job.nproc_per_node != command.nproc_per_node:
        return "--nproc-per-node"
    if job.module != command.module or len(job.argv) != len(command.argv):
        return SCRIPT
    before = ""
    for ours, theirs in zip(job.argv, command.argv, strict=True):
        (name, value), (other_name, other) = _option(ours), _option(theirs)
        option = name or before
        same = PurePath(value).name == PurePath(other).name or _of_the_host(option, (value, other), job.max_nodes)
        if name != other_name or not same:
            return option or SCRIPT
        before = ours if ours.startswith("-") else ""
    return ""


def _option(argument: str) -> tuple[str, str]:
    """Name and value of ``NAME=VALUE``; without a name, the argument is the value."""
    name, equals, value = argument.partition("=")
    return (name, value) if equals and "/" not in name else ("", argument)


def _of_the_host(option: str, values: tuple[str, str], nodes: int) -> bool:
    """Whether an option's two values are per-host names, addresses or indices, which may differ.

    A number must be below the node count, because ``--rank 8`` may also be the size of a matrix.
    """
    numbers = [value for value in values if value.isdecimal()]
    return OF_THE_HOST.search(option) is not None and all(len(number) < 7 and int(number) < nodes for number in numbers)
