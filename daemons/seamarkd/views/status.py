"""Evaluates the daemons' status for ``seamark status`` and the web page, finding problems and building rows.

The result is a ``Report`` of records. Each front end chooses its own columns and layout.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Literal, NamedTuple

from seamark._base.shortening import without_whole_list
from seamark._protocol.codec import Reason
from seamark._protocol.messages import (
    IS_QUEUED,
    IS_RUNNING,
    IS_STALLED,
    IS_SUBMITTED,
    NOT_PROTECTED,
    REPLICAS,
    CoordinatorStatus,
    DatasetStatus,
    GroupMember,
    GroupStatus,
    HeadStatus,
    JobDetails,
    JobStatus,
    LighthouseStatus,
    MemberStatus,
    NodeHealth,
    NodeStatus,
)
from seamark._protocol.releases import ReleaseMismatch
from seamarkd.common.detectors import kind_in_words
from seamarkd.common.jobs import ENDED, first_line, workers_called
from seamarkd.common.one_account import user_name
from seamarkd.config.shared_suite import guest_id
from seamarkd.exit_codes import FAILED, SUCCEEDED, UNREACHABLE
from seamarkd.views.activity import activity_of
from seamarkd.views.checks import counts_line, difference_of
from seamarkd.views.pace import describe_slowness, has_changed
from seamarkd.views.protection import warnings
from seamarkd.views.text import date_and_time, duration

NO_SUITE = "no cluster and no standalone job runs on this host"
MEMBERS_SHOWN = 20
"""Maximum number of ranks or replica groups shown per job."""
ENDED_SHOWN = 10
SILENT_BEATS = 5
"""Missing heartbeats after which a node is shown as silent."""
MAX_LATENESS = 0.5
"""Lighthouse lag, in seconds, above which the detection of lost hosts is noticeably delayed."""
STANDBY_MISSING = 10.0
"""Seconds without a sign of a standby after which it counts as missing."""
RECENT = 300.0
"""Seconds for which a rejected message is reported as a warning rather than a remark."""
LOST_NODES = "a lost node is shown until it is back, or until seamark forget NODE removes it"
QUARANTINED_NODES = "a node in quarantine takes no jobs: test or repair it, and then run seamark undrain NODE"
REFUSALS = {
    "unknown_key": "connections with an unknown key",
    "revoked_key": "connections and messages with a revoked key",
    "not_allowed": "messages that their sender may not send",
    "other_node": "messages in the name of another node",
}
"""Descriptions of the reasons for which daemons reject peers."""

type Daemons = tuple[CoordinatorStatus | str, LighthouseStatus | str]
"""The coordinator's and the lighthouse's status. An error message replaces a missing response."""
type Severity = Literal["problem", "warning", "note", "remark"]
"""The severity of a finding.

A problem causes a nonzero exit code. A warning describes a current condition and does not affect the exit code. A note
is a message that a job reported at some point. A remark is informational.
"""
type Health = Literal["good", "warn", "bad"]
"""The health of a node. ``warn`` means that it is draining or has left cleanly."""


class Finding(NamedTuple):
    """A message in the status report. ``job`` is empty if it concerns a node or the whole cluster."""

    severity: Severity
    text: str
    job: str = ""


class DaemonRow(NamedTuple):
    """The status row of a lighthouse or coordinator, which may be a standby."""

    role: str
    state: str
    details: str
    """The daemon's problem, if any, or the address of a standby."""
    bad: bool
    answer: CoordinatorStatus | LighthouseStatus | None = None


class NodeRow(NamedTuple):
    """The status row of a node. Text fields are empty if the daemon that provides them does not respond."""

    name: str
    slots: str
    """Used and total slots, for example ``2/8``."""
    beat_age: float | None
    version: str
    """The version of the node's agent, if it differs from the coordinator's version."""
    faults: str
    since: str
    state: str
    health: Health

    @property
    def bad(self) -> bool:
        return self.health == "bad"


class GpuRow(NamedTuple):
    """The GPUs that a job uses on a node, or the node's free GPUs if ``job`` is empty."""

    node: str
    gpus: list[str]
    job: str
    ranks: list[int]


class JobRow(NamedTuple):
    """The status row of a job. ``sentence`` says why the job ended, or what it is doing or waiting for."""

    status: JobStatus
    details: JobDetails
    user: str
    sentence: str
    bad: bool
    is_calm: bool = False
    """Whether the job simply runs, so that ``sentence`` adds nothing to its state."""


class DatasetRow(NamedTuple):
    """The status row of a job's data set. ``bad`` is set if shards have failed or are quarantined."""

    job: str
    status: DatasetStatus
    bad: bool


class RankRow(NamedTuple):
    """The status row of a rank. ``bad`` is set if the rank is dead or has not started."""

    status: MemberStatus
    state: str
    bad: bool


class ReplicaRow(NamedTuple):
    """The status row of a replica group. A group that has failed or left has a ``reason`` instead of a ``status``."""

    name: str
    state: str
    status: GroupMember | None
    reason: str = ""
    bad: bool = False


class Replicas(NamedTuple):
    """A job's replica groups: the quorum state, the rows with failed groups first, and the count of omitted rows."""

    sentence: str
    rows: list[ReplicaRow]
    more: int


@dataclass(slots=True)
class Report:
    """The status of a cluster, with the corresponding exit code of ``seamark status``."""

    code: int = SUCCEEDED
    findings: list[Finding] = field(default_factory=list)
    daemons: list[DaemonRow] = field(default_factory=list)
    nodes: list[NodeRow] = field(default_factory=list)
    gpus: list[GpuRow] = field(default_factory=list)
    jobs: list[JobRow] = field(default_factory=list)
    """The active jobs, followed by the most recently ended jobs in order of end time."""
    members: dict[str, list[RankRow]] = field(default_factory=dict)
    """The rank rows of each job, least healthy first."""
    more_members: dict[str, int] = field(default_factory=dict)
    """The number of ranks omitted from ``members`` for each job."""
    more_ended: int = 0
    """How many ended jobs have no row."""
    replicas: dict[str, Replicas] = field(default_factory=dict)
    datasets: list[DatasetRow] = field(default_factory=list)
    standalone: dict[str, StandaloneReport] = field(default_factory=dict)
    """The report of each standalone job. Filled only if no cluster is running."""

    def add(self, severity: Severity, text: str, job: str = "") -> None:
        self.findings.append(Finding(severity, text, job))

    def of_severity(self, severity: Severity) -> list[Finding]:
        return [finding for finding in self.findings if finding.severity == severity]

    @property
    def problems(self) -> list[str]:
        return [finding.text for finding in self.of_severity("problem")]

    @property
    def notes(self) -> list[str]:
        """The texts of all warnings and notes. Warnings are included to keep ``--json`` backward compatible."""
        return [*self.warnings, *(finding.text for finding in self.of_severity("note"))]

    @property
    def warnings(self) -> list[str]:
        return [finding.text for finding in self.of_severity("warning")]

    @property
    def remarks(self) -> list[str]:
        return [finding.text for finding in self.of_severity("remark")]


@dataclass(frozen=True, slots=True)
class StandaloneReport:
    """The daemon responses and the status report of one standalone job."""

    coordinator: CoordinatorStatus | str
    lighthouse: LighthouseStatus | str
    report: Report


def without_suite(
    jobs: Mapping[str, Daemons],
    orphaned: Sequence[str] = (),
    sentence: str = f"{NO_SUITE}: seamark up starts a cluster",
) -> Report:
    """The report for a host on which no cluster runs.

    ``jobs`` has the status of each standalone job's daemons. ``orphaned`` jobs are those of the cluster whose ranks run
    although its daemons were killed. If there are neither, ``sentence`` is the problem.
    """
    standalone = {job: StandaloneReport(*answers, assess(*answers)) for job, answers in jobs.items()}
    problems = [
        Finding("problem", f"{job}: {text}", job) for job, part in standalone.items() for text in part.report.problems
    ]
    if standalone and not orphaned:
        code = max(part.report.code for part in standalone.values())
        return Report(code, [*problems, Finding("remark", "no cluster runs on this host")], standalone=standalone)
    if orphaned:
        sentence = (
            f"no daemon runs here, but ranks of {', '.join(orphaned)} do: seamark up continues these jobs, seamark "
            "down stops them"
        )
    # The terminal prints no problems, only red rows. There is no row for this one, so it is a remark, too.
    findings = [Finding("problem", sentence), *problems, Finding("remark", sentence)]
    return Report(UNREACHABLE, findings, standalone=standalone)


def assess(
    coordinator: CoordinatorStatus | str, lighthouse: LighthouseStatus | str, exposed: Sequence[str] = ()
) -> Report:
    """The report for a cluster. ``exposed`` are addresses that other machines can reach without keys."""
    report = Report()
    for address in exposed:
        report.add("warning", f"{address} is open to the network without keys: everyone there can run programs")
    report.daemons = [_daemon(report, "lighthouse", lighthouse), _daemon(report, "coordinator", coordinator)]
    if isinstance(coordinator, CoordinatorStatus):
        _heads(report, coordinator.heads)
    if isinstance(lighthouse, LighthouseStatus):
        _refusals(report, "the lighthouse", lighthouse.dropped, lighthouse.dropped_ago)
        if lighthouse.lateness > MAX_LATENESS:
            late = duration(lighthouse.lateness)
            report.add("warning", f"the lighthouse runs {late} late: its host is busy, which delays failure detection")
    _nodes(report, coordinator, lighthouse)
    if isinstance(coordinator, CoordinatorStatus):
        _refusals(report, "the coordinator", coordinator.dropped, coordinator.dropped_ago)
        for node in coordinator.nodes:
            _refusals(report, f"the agent of node {node.node}", node.refused, node.refused_ago)
        report.gpus = _gpus(coordinator)
        _jobs(report, coordinator, lighthouse.waiting if isinstance(lighthouse, LighthouseStatus) else {})
    if isinstance(lighthouse, LighthouseStatus):
        for group in lighthouse.groups:
            if group.group == REPLICAS:
                report.replicas[group.job] = _replicas(report, group)
    if isinstance(coordinator, str) and isinstance(lighthouse, str):
        report.code = UNREACHABLE
    elif report.problems:
        report.code = FAILED
    return report


def _refusals(report: Report, daemon: str, counts: Mapping[str, int], ago: Mapping[str, float]) -> None:
    """Reports the messages that a daemon rejected: as a warning if the last was recent, otherwise as a remark."""
    outdated = {reason: count for reason, count in counts.items() if reason == Reason.VERSION}
    invalid = {reason: count for reason, count in counts.items() if reason in set(Reason) - {Reason.VERSION}}
    refused = {reason: count for reason, count in counts.items() if reason in REFUSALS}
    for found, sentence in (
        (outdated, "{} refused another release of Seamark, the last time {} ago; its log names the release"),
        (invalid, "{} dropped invalid messages, the last one {} ago: {}"),
        (refused, "{} refused peers, the last one {} ago: {}; its log names them"),
    ):
        if found:
            last = min(ago.get(reason, 0.0) for reason in found)
            what = ", ".join(f"{count} {REFUSALS.get(reason, reason)}" for reason, count in sorted(found.items()))
            report.add("warning" if last < RECENT else "remark", sentence.format(daemon, duration(last), what))


def _daemon(report: Report, role: str, answer: CoordinatorStatus | LighthouseStatus | str) -> DaemonRow:
    if isinstance(answer, ReleaseMismatch):
        report.add("problem", f"the {role}: {answer}")
        return DaemonRow(role, "other release", answer, bad=True)
    if isinstance(answer, str):
        report.add("problem", f"the {role} is unreachable: {answer}")
        return DaemonRow(role, "unreachable", answer, bad=True)
    trouble = answer.trouble if isinstance(answer, CoordinatorStatus) else answer.sentence
    if trouble:
        report.add("problem", f"the {role}: {trouble}")
    return DaemonRow(role, "up", trouble, bool(trouble), answer)


def _heads(report: Report, heads: Sequence[HeadStatus]) -> None:
    """Adds the leaders and standbys of a multi-head cluster. A standby may be briefly absent, as during a restart."""
    for role in dict.fromkeys(head.role for head in heads):
        standbys = []
        for head in (head for head in heads if head.role == role):
            if head.leads:
                report.add("remark", f"{role}: {head.address} leads")
            else:
                state = "standby" if head.waits else f"not seen for {duration(head.seen)}"
                standbys.append(DaemonRow(role, state, head.address, bad=head.seen > STANDBY_MISSING))
        report.daemons += standbys
        if standbys and all(row.bad for row in standbys):
            where = ", ".join(row.details for row in standbys)
            report.add("problem", f"the {role} has no standby: start the daemons at {where} (seamark up)")


def version_of(software: str) -> str:
    """A daemon's version and revision."""
    return software.removeprefix("seamark ")


def _other_versions(coordinator: CoordinatorStatus | str) -> dict[str, str]:
    """Maps nodes to the versions of agents that were installed from another commit than the coordinator."""
    if isinstance(coordinator, str):
        return {}
    others = [node for node in coordinator.nodes if node.software != coordinator.software]
    return {node.node: version_of(node.software) for node in others}


def _nodes(report: Report, coordinator: CoordinatorStatus | str, lighthouse: LighthouseStatus | str) -> None:
    present = {} if isinstance(coordinator, str) else {node.node: node for node in coordinator.nodes}
    absent = {} if isinstance(coordinator, str) else {node.node: node for node in coordinator.absent_nodes}
    versions = _other_versions(coordinator)
    beats = {} if isinstance(lighthouse, str) else {node.node: node for node in lighthouse.nodes}
    for name in sorted((present.keys() | beats.keys()) - absent.keys()):
        version, node, beat = versions.get(name, ""), present.get(name), beats.get(name)
        health: Health
        if isinstance(lighthouse, str):
            state, health = "unknown: the lighthouse is unreachable", "bad"
        elif beat:
            state, health = _node_state(report, beat, SILENT_BEATS * lighthouse.beat_interval, node)
        elif node and node.draining:
            # Its agent has probably ended. That is expected of a node that drains, so it is no problem.
            state, health = f"drains: {node.draining}", "warn"
        else:
            report.add("problem", f"node {name} sends no heartbeat to the lighthouse")
            state, health = "no heartbeat", "bad"
        slots = f"{node.used}/{node.slots}" if node else "?"
        report.nodes.append(
            NodeRow(name, slots, beat.beat_age if beat else None, version, *_history(node), state, health)
        )
    report.nodes += [_absent_node(report, node) for node in absent.values()]
    if any(node.state == "lost" for node in absent.values()):
        report.add("remark", LOST_NODES)
    if any(node.quarantine for node in present.values()):
        report.add("remark", QUARANTINED_NODES)


def _history(node: NodeStatus | None) -> tuple[str, str]:
    """Returns a node's fault count and the time of its last state change, or empty strings if unknown."""
    if node is None or not node.state:
        return "", ""
    # A loss is dated to the second, so that the user can find it in the logs of other systems.
    return str(node.faults), date_and_time(node.since, seconds=node.state == "lost")


def _absent_node(report: Report, node: NodeStatus) -> NodeRow:
    """Returns the row of a node that is lost or has left cleanly. Only a lost node is reported as a problem."""
    faults, since = _history(node)
    is_lost = node.state == "lost"
    if is_lost:
        report.add("problem", f"node {node.node} is lost since {since}: {node.reason}")
    state = f"{node.state}: {node.reason}"
    return NodeRow(node.node, f"0/{node.slots}", None, "", faults, since, state, "bad" if is_lost else "warn")


def _node_state(report: Report, beat: NodeHealth, silent_after: float, node: NodeStatus | None) -> tuple[str, Health]:
    """Returns the state text and health of a node known to the lighthouse, and adds its problems to ``report``."""
    verdict = beat.verdict or ("silent" if beat.beat_age > silent_after else "")
    if verdict:
        report.add("problem", f"node {beat.node}: {verdict}, last beat {duration(beat.beat_age)} ago")
    unhealthy = f"takes no more jobs: {node.unhealthy}" if node and node.unhealthy else ""
    draining = f"drains: {node.draining}" if node and node.draining else ""
    if node and node.quarantine:
        unhealthy, draining = f"in quarantine: {node.quarantine}", ""
        report.add("problem", f"node {beat.node} is {unhealthy}")
    elif unhealthy:
        report.add("problem", f"node {beat.node} {unhealthy}")
    cut_off = node.reason if node and node.state == "up" else ""
    if cut_off:
        report.add("problem", f"node {beat.node} {cut_off}")
    problems = node.problems if node else []
    for problem in problems:
        report.add("problem", f"node {beat.node}: {problem}")
    health: Health = "bad" if verdict or unhealthy or cut_off or problems else "warn" if draining else "good"
    return "; ".join(filter(None, [verdict or draining or unhealthy or cut_off, *problems])) or "ok", health


def _gpus(coordinator: CoordinatorStatus) -> list[GpuRow]:
    used: dict[tuple[str, str], GpuRow] = {}
    for use in coordinator.gpus:
        row = used.setdefault((use.node, use.job), GpuRow(use.node, [], use.job, []))
        row.gpus.append(use.gpu)
        row.ranks.append(use.rank)
    free = [GpuRow(node.node, node.free_gpus, "", []) for node in coordinator.nodes if node.free_gpus]
    held = [GpuRow(node.node, node.held_gpus, "(other programs)", []) for node in coordinator.nodes if node.held_gpus]
    return sorted([*used.values(), *held, *free], key=lambda row: row.node)


def _jobs(report: Report, coordinator: CoordinatorStatus, waiting: Mapping[str, str]) -> None:
    """Adds the jobs and their ranks. ``waiting`` says what the quorum of each job waits for."""
    active = [job for job in coordinator.jobs if job.state not in ENDED]
    ended = _ended_jobs(coordinator)
    report.more_ended = max(0, len(ended) - ENDED_SHOWN)
    for job in [*active, *ended[-ENDED_SHOWN:]]:
        runs = job.state not in (*ENDED, "PENDING")
        news = waiting.get(job.job) if runs else job.result
        sentence = news or activity_of(job)
        details = coordinator.details.get(job.job, JobDetails())
        problem = job_problem(job, sentence, len(details.finished))
        if problem:
            report.add("problem", problem, job.job)
        if job.state in ENDED and (difference := difference_of(job)):
            report.add("note", f"job {job.job}: {difference}", job.job)
        guest = coordinator.users.get(job.job)
        user = user_name(guest_id(guest)) if guest else details.user
        is_calm = job.activity == IS_RUNNING and not news
        report.jobs.append(JobRow(job, details, user, sentence, bool(problem), is_calm))
        for dataset in job.datasets:
            report.datasets.append(DatasetRow(job.job, dataset, bad=dataset.quarantined + dataset.failed > 0))
    for job in active:
        for warning in warnings(job).values():
            report.add("warning", f"job {job.job}: {warning}", job.job)
        unprotected = {note.text for note in job.coded_notes if note.code == NOT_PROTECTED}
        for note in filter(None, dict.fromkeys([*job.notes, job.notice])):
            text = f"job {job.job}: {without_whole_list(note)}"
            report.add("warning" if note in unprotected else "note", text, job.job)
        if job.checks and job.checks.counts:
            report.add("remark", f"job {job.job}: {counts_line(job.checks.counts)}", job.job)
        if job.slowness and not has_changed(job.slowness):
            report.add("remark", f"job {job.job}: {describe_slowness(job.slowness)}", job.job)
        finished = set(coordinator.details.get(job.job, JobDetails()).finished)
        awaited = job.slowness.rank if job.slowness else -1
        members = sorted(coordinator.members.get(job.job, []), key=partial(worst_first, finished, awaited))
        report.members[job.job] = [
            rank_row(member, finished, awaited, is_paused=job.is_paused) for member in members[:MEMBERS_SHOWN]
        ]
        report.more_members[job.job] = max(0, len(members) - MEMBERS_SHOWN)


def _ended_jobs(coordinator: CoordinatorStatus) -> list[JobStatus]:
    """The jobs that have ended, the latest last. The coordinator lists them by their submission or name."""

    def ended_at(job: JobStatus) -> float:
        began = coordinator.details.get(job.job, JobDetails()).submitted_at
        return began + job.running_for if began >= 0 else began

    return sorted((job for job in coordinator.jobs if job.state in ENDED), key=ended_at)


def ranks_cell(job: JobStatus) -> str:
    """Formats a job's "ranks" cell as ``alive/total``, followed by "nodes" for a job that runs a command."""
    return f"{job.alive}/{job.world_size}" + (f" {workers_called(job)}" if job.is_command else "")


def job_problem(job: JobStatus, sentence: str, finished: int) -> str:
    """Describes an active job's problem, or returns an empty string. ``finished`` is the number of finished ranks."""
    if job.state == "PENDING":
        return "" if job.activity in (IS_QUEUED, IS_SUBMITTED) else f"job {job.job} is pending: {sentence}"
    if job.state == "RUNNING" and job.alive + finished < job.world_size:
        return f"job {job.job} runs with {job.alive} of {job.world_size} {workers_called(job)}: {sentence}"
    if job.activity == IS_STALLED:
        return f"job {job.job} {job.sentence}"
    return f"job {job.job}: {job.unsaved}" if job.unsaved and job.state not in ENDED else ""


def worst_first(finished: Collection[str], awaited: int, member: MemberStatus) -> tuple[bool, bool, int, int]:
    """Sort key that puts missing ranks first, then the straggler ``awaited``, then the other ranks by step."""
    return member.alive or member.member in finished, member.rank != awaited, member.step, member.rank


def rank_row(member: MemberStatus, finished: Collection[str], awaited: int, *, is_paused: bool) -> RankRow:
    """The row of a rank; ``finished`` are the members that have done their work."""
    if member.alive:
        return RankRow(member, "slow" if member.rank == awaited else "alive", bad=False)
    if member.member in finished:
        return RankRow(member, "finished", bad=False)
    if is_paused:
        return RankRow(member, "paused", bad=False)
    return RankRow(member, "dead" if member.pid else "not started", bad=True)


def _replicas(report: Report, group: GroupStatus) -> Replicas:
    rows = []
    for failure in (event.failure for event in group.failures):
        reason, has_left = first_line(failure.cause.text), failure.cause.kind == "left"
        state = "left" if has_left else kind_in_words(failure)
        rows.append(ReplicaRow(failure.member, state, None, reason, bad=not has_left))
        if not has_left:
            report.add("problem", f"job {group.job}: {failure.member} {state}: {reason}", group.job)
    rows += [ReplicaRow(member.member, "joined" if member.joined else "alive", member) for member in group.members]
    return Replicas(group.reason, rows[:MEMBERS_SHOWN], max(0, len(rows) - MEMBERS_SHOWN))
