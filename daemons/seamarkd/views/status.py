"""Judges the status of the daemons, for ``seamark status`` and the web page: what is wrong, and what to list.

The result is a ``Report`` of records. Each front end chooses its own columns and layout.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Literal, NamedTuple, TypeAlias

from msgspec.structs import replace

from seamark._base.shortening import UNPROTECTED, without_whole_list
from seamark.protocol.codec import Reason
from seamark.protocol.legacy import FIRST
from seamark.protocol.messages import (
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
from seamarkd.common.jobs import ENDED, NO_PROGRESS, first_line, workers_called
from seamarkd.config.shared_suite import guest_id
from seamarkd.exit_codes import FAILED, SUCCEEDED, UNREACHABLE
from seamarkd.views.pace import describe_slowness, has_changed
from seamarkd.views.protection import warnings
from seamarkd.views.text import date_and_time, duration, user_name

NO_SUITE = "no suite and no standalone job runs on this host"
MEMBERS_SHOWN = 20
"""Ranks or replica groups of one job that get a row."""
ENDED_SHOWN = 10
SILENT_BEATS = 5
"""Missing heartbeats after which a node is shown as silent."""
MAX_LATENESS = 0.5
"""Seconds. If the lighthouse is later than this, it finds lost hosts noticeably later."""
STANDBY_MISSING = 10.0
"""Seconds without a sign of a standby after which it counts as missing."""
RECENT = 300.0
"""Seconds for which refused messages are a warning."""
LOST_NODES = "a lost node is shown until it is back, or until seamark forget NODE removes it"
QUARANTINED_NODES = "a node in quarantine takes no jobs: test or repair it, and then run seamark undrain NODE"
REFUSALS = {
    "unknown_key": "connections with an unknown key",
    "revoked_key": "connections and messages with a revoked key",
    "not_allowed": "messages that their sender may not send",
    "other_node": "messages in the name of another node",
}
"""The reasons that daemons count, in words."""

Daemons: TypeAlias = tuple[CoordinatorStatus | str, LighthouseStatus | str]
"""The answers of both daemons. In place of a missing answer stands the reason."""
Severity: TypeAlias = Literal["problem", "warning", "note", "remark"]
"""A problem makes the exit code other than 0. A warning is about now, and does not. A note is what a job has said at
some time. A remark only informs."""
Health: TypeAlias = Literal["good", "warn", "bad"]
"""The health of a node. ``warn`` means that it is draining or has left cleanly."""


class Finding(NamedTuple):
    """Something that the user should know. ``job`` is its subject; empty if it concerns a node or the whole suite."""

    severity: Severity
    text: str
    job: str = ""


class DaemonRow(NamedTuple):
    """A lighthouse or a coordinator, also one of a standby head."""

    role: str
    state: str
    details: str
    """What is wrong with it, or the address of a standby."""
    bad: bool
    answer: CoordinatorStatus | LighthouseStatus | None = None


class NodeRow(NamedTuple):
    """A node. The texts are empty if the daemon that knows them does not answer."""

    name: str
    slots: str
    """Used and all slots: ``2/8``."""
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
    """The GPUs that a job has on a node. Without a job, the free ones."""

    node: str
    gpus: list[str]
    job: str
    ranks: list[int]


class JobRow(NamedTuple):
    """A job, with the sentence that says why it has ended, or what it does or waits for."""

    status: JobStatus
    details: JobDetails
    user: str
    sentence: str
    bad: bool


class DatasetRow(NamedTuple):
    """A data set of a job. It is bad if shards have failed."""

    job: str
    status: DatasetStatus
    bad: bool


class RankRow(NamedTuple):
    """A rank. It is bad if its job misses it."""

    status: MemberStatus
    state: str
    bad: bool


class ReplicaRow(NamedTuple):
    """A replica group. One that has failed or left has a reason instead of a ``status``."""

    name: str
    state: str
    status: GroupMember | None
    reason: str = ""
    bad: bool = False


class Replicas(NamedTuple):
    """The replica groups of a job: the state of their quorum, the failed groups first, and how many have no row."""

    sentence: str
    rows: list[ReplicaRow]
    more: int


@dataclass(slots=True)
class Report:
    """What is known about a suite, and the exit code of ``seamark status`` for it."""

    code: int = SUCCEEDED
    findings: list[Finding] = field(default_factory=list)
    daemons: list[DaemonRow] = field(default_factory=list)
    nodes: list[NodeRow] = field(default_factory=list)
    gpus: list[GpuRow] = field(default_factory=list)
    jobs: list[JobRow] = field(default_factory=list)
    """The jobs that have not ended, then the latest that have, in the order of their ends."""
    members: dict[str, list[RankRow]] = field(default_factory=dict)
    """By job, the worst first."""
    more_members: dict[str, int] = field(default_factory=dict)
    """By job: how many members have no row."""
    more_ended: int = 0
    """How many ended jobs have no row."""
    replicas: dict[str, Replicas] = field(default_factory=dict)
    datasets: list[DatasetRow] = field(default_factory=list)
    standalone: dict[str, StandaloneReport] = field(default_factory=dict)
    """By job, if no suite runs."""

    def add(self, severity: Severity, text: str, job: str = "") -> None:
        self.findings.append(Finding(severity, text, job))

    def of_severity(self, severity: Severity) -> list[Finding]:
        return [finding for finding in self.findings if finding.severity == severity]

    @property
    def problems(self) -> list[str]:
        return [finding.text for finding in self.of_severity("problem")]

    @property
    def notes(self) -> list[str]:
        """The warnings too, as ``--json`` has always had them."""
        return [*self.warnings, *(finding.text for finding in self.of_severity("note"))]

    @property
    def warnings(self) -> list[str]:
        return [finding.text for finding in self.of_severity("warning")]

    @property
    def remarks(self) -> list[str]:
        return [finding.text for finding in self.of_severity("remark")]


@dataclass(frozen=True, slots=True)
class StandaloneReport:
    """The daemons of one standalone job."""

    coordinator: CoordinatorStatus | str
    lighthouse: LighthouseStatus | str
    report: Report


def without_suite(
    jobs: Mapping[str, Daemons],
    orphaned: Sequence[str] = (),
    sentence: str = f"{NO_SUITE}: seamark up starts a suite",
) -> Report:
    """The report for a host on which no suite runs.

    ``jobs`` has the status of each standalone job's daemons. ``orphaned`` jobs are those of the suite whose ranks run
    although its daemons were killed. If there are neither, ``sentence`` is the problem.
    """
    standalone = {job: StandaloneReport(*answers, assess(*answers)) for job, answers in jobs.items()}
    problems = [
        Finding("problem", f"{job}: {text}", job) for job, part in standalone.items() for text in part.report.problems
    ]
    if standalone and not orphaned:
        code = max(part.report.code for part in standalone.values())
        return Report(code, [*problems, Finding("remark", "no suite runs on this host")], standalone=standalone)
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
    """The report for a suite. ``exposed`` are addresses that other machines can reach without keys."""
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
            report.add("warning", f"the lighthouse runs {late} late: its host is busy, so that it finds losses later")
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
    """Messages that a daemon did not accept: a warning if the last one is recent."""
    invalid = {reason: count for reason, count in counts.items() if reason in set(Reason)}
    refused = {reason: count for reason, count in counts.items() if reason in REFUSALS}
    for found, sentence in (
        (invalid, "{} dropped invalid messages, the last one {} ago: {}"),
        (refused, "{} refused peers, the last one {} ago: {}; its log names them"),
    ):
        if found:
            last = min(ago.get(reason, 0.0) for reason in found)
            what = ", ".join(f"{count} {REFUSALS.get(reason, reason)}" for reason, count in sorted(found.items()))
            report.add("warning" if last < RECENT else "remark", sentence.format(daemon, duration(last), what))


def _daemon(report: Report, role: str, answer: CoordinatorStatus | LighthouseStatus | str) -> DaemonRow:
    if isinstance(answer, str):
        report.add("problem", f"the {role} is unreachable: {answer}")
        return DaemonRow(role, "unreachable", answer, bad=True)
    trouble = answer.trouble if isinstance(answer, CoordinatorStatus) else answer.sentence
    if trouble:
        report.add("problem", f"the {role}: {trouble}")
    return DaemonRow(role, "up", trouble, bool(trouble), answer)


def _heads(report: Report, heads: Sequence[HeadStatus]) -> None:
    """The daemons of a suite with several heads. A standby may be away for a moment, for instance while it restarts."""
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
    """A daemon's version and revision. Release 0.1.0 sends no revision, and its agents send nothing."""
    return f"{FIRST} or older" if software in ("", f"seamark {FIRST}") else software.removeprefix("seamark ")


def _other_versions(coordinator: CoordinatorStatus | str) -> dict[str, str]:
    """By node, the versions of agents that differ from the coordinator's. Release 0.1.0 does not know them."""
    if isinstance(coordinator, str) or coordinator.software == f"seamark {FIRST}":
        return {}
    others = [node for node in coordinator.nodes if node.software != coordinator.software]
    return {node.node: version_of(node.software) for node in others}


def _release_mismatch(coordinator: CoordinatorStatus | str, agent: str) -> str:
    """An agent of another release may not reach the lighthouse; ``agent`` is its version if it differs."""
    if isinstance(coordinator, str) or not agent:
        return ""
    release, here = agent.partition(" (")[0], version_of(coordinator.software).partition(" (")[0]
    return f": its agent is version {release}, the coordinator {here}: upgrade the older one" if release != here else ""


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
            why = _release_mismatch(coordinator, version)
            report.add("problem", f"node {name} sends no heartbeat to the lighthouse{why}")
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
    """The faults of a node, and the time of its last change; empty if the coordinator does not know them."""
    if node is None or not node.state:
        return "", ""
    # A loss is dated to the second, so that the user can find it in the logs of other systems.
    return str(node.faults), date_and_time(node.since, seconds=node.state == "lost")


def _absent_node(report: Report, node: NodeStatus) -> NodeRow:
    """A node that is lost is a problem until it is back or removed. One that has left in order is none."""
    faults, since = _history(node)
    is_lost = node.state == "lost"
    if is_lost:
        report.add("problem", f"node {node.node} is lost since {since}: {node.reason}")
    state = f"{node.state}: {node.reason}"
    return NodeRow(node.node, f"0/{node.slots}", None, "", faults, since, state, "bad" if is_lost else "warn")


def _node_state(report: Report, beat: NodeHealth, silent_after: float, node: NodeStatus | None) -> tuple[str, Health]:
    """The state of a node that the lighthouse knows, in words, and how bad it is."""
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
    return sorted([*used.values(), *free], key=lambda row: row.node)


def _jobs(report: Report, coordinator: CoordinatorStatus, waiting: Mapping[str, str]) -> None:
    """Adds the jobs and their ranks. ``waiting`` says what the quorum of each job waits for."""
    active = [with_slowness(job, coordinator) for job in coordinator.jobs if job.state not in ENDED]
    ended = _ended_jobs(coordinator)
    report.more_ended = max(0, len(ended) - ENDED_SHOWN)
    for job in [*active, *ended[-ENDED_SHOWN:]]:
        runs = job.state not in (*ENDED, "PENDING")
        sentence = (waiting.get(job.job) if runs else job.result) or job.sentence
        details = coordinator.details.get(job.job, JobDetails())
        problem = job_problem(job, sentence, len(details.finished))
        if problem:
            report.add("problem", problem, job.job)
        guest = coordinator.users.get(job.job)
        user = user_name(guest_id(guest)) if guest else details.user
        report.jobs.append(JobRow(job, details, user, sentence, bad=bool(problem)))
        for dataset in job.datasets:
            report.datasets.append(DatasetRow(job.job, dataset, bad=dataset.quarantined + dataset.failed > 0))
    for job in active:
        for warning in warnings(job).values():
            report.add("warning", f"job {job.job}: {warning}", job.job)
        for note in filter(None, dict.fromkeys([*job.notes, job.notice])):
            text = f"job {job.job}: {without_whole_list(note)}"
            report.add("warning" if note.startswith(UNPROTECTED) else "note", text, job.job)
        if job.slowness and not has_changed(job.slowness):
            report.add("remark", f"job {job.job}: {describe_slowness(job.slowness)}", job.job)
        finished = set(coordinator.details.get(job.job, JobDetails()).finished)
        awaited = job.slowness.rank if job.slowness else -1
        members = sorted(coordinator.members.get(job.job, []), key=partial(worst_first, finished, awaited))
        report.members[job.job] = [rank_row(member, finished, awaited) for member in members[:MEMBERS_SHOWN]]
        report.more_members[job.job] = max(0, len(members) - MEMBERS_SHOWN)


def with_slowness(job: JobStatus, coordinator: CoordinatorStatus) -> JobStatus:
    """A coordinator of release 0.3.0 tells the slowness only in the details."""
    return replace(job, slowness=coordinator.details.get(job.job, JobDetails()).slowness or job.slowness)


def _ended_jobs(coordinator: CoordinatorStatus) -> list[JobStatus]:
    """The jobs that have ended, the latest last. The coordinator lists them by their submission or name."""

    def ended_at(job: JobStatus) -> float:
        began = coordinator.details.get(job.job, JobDetails()).submitted_at
        return began + job.running_for if began >= 0 else began

    return sorted((job for job in coordinator.jobs if job.state in ENDED), key=ended_at)


def ranks_cell(job: JobStatus) -> str:
    """A job's entry in the column "ranks". It names its unit if that is another one."""
    return f"{job.alive}/{job.world_size}" + f" {workers_called(job)}" * job.is_command


def job_problem(job: JobStatus, sentence: str, finished: int) -> str:
    """What is wrong with a running or waiting job, of which so many ranks have finished; empty if nothing is."""
    if job.state == "PENDING":
        return f"job {job.job} {'' if sentence.startswith('waits') else 'waits for free slots: '}{sentence}"
    if job.state == "RUNNING" and job.alive + finished < job.world_size:
        return f"job {job.job} runs with {job.alive} of {job.world_size} {workers_called(job)}: {sentence}"
    if job.sentence.startswith(NO_PROGRESS):
        return f"job {job.job} {job.sentence}"
    return f"job {job.job}: {job.unsaved}" if job.unsaved and job.state not in ENDED else ""


def worst_first(finished: Collection[str], awaited: int, member: MemberStatus) -> tuple[bool, bool, int, int]:
    """Sorts the ranks that are missing first, then the one that the others wait for, and the rest by their steps."""
    return member.alive or member.member in finished, member.rank != awaited, member.step, member.rank


def rank_row(member: MemberStatus, finished: Collection[str], awaited: int = -1) -> RankRow:
    """The row of a rank; ``finished`` are the members that have done their work."""
    if member.alive:
        return RankRow(member, "slow" if member.rank == awaited else "alive", bad=False)
    if member.member in finished:
        return RankRow(member, "finished", bad=False)
    return RankRow(member, "dead" if member.pid else "not started", bad=True)


def _replicas(report: Report, group: GroupStatus) -> Replicas:
    rows = []
    for failure in (event.failure for event in group.failures):
        reason, has_left = first_line(failure.cause.text), failure.cause.kind == "left"
        rows.append(ReplicaRow(failure.member, "left" if has_left else failure.kind, None, reason, bad=not has_left))
        if not has_left:
            report.add("problem", f"job {group.job}: {failure.member} {failure.kind}: {reason}", group.job)
    rows += [ReplicaRow(member.member, "joined" if member.joined else "alive", member) for member in group.members]
    return Replicas(group.reason, rows[:MEMBERS_SHOWN], max(0, len(rows) - MEMBERS_SHOWN))
