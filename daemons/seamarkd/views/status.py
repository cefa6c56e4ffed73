"""Turns the status of the daemons into the rows, sentences and exit code of ``seamark status``."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial

from seamark.protocol.codec import Reason
from seamark.protocol.messages import (
    REPLICAS,
    CoordinatorStatus,
    DatasetStatus,
    FailureEvent,
    GpuUse,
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
from seamark.protocol.releases import FIRST
from seamark.shortening import shortened
from seamarkd.common.jobs import ENDED, NO_PROGRESS, first_line
from seamarkd.config.shared_suite import guest_id
from seamarkd.exit_codes import FAILED, SUCCEEDED, UNREACHABLE
from seamarkd.views.text import date_and_time, duration, user_name

NO_SUITE = "no suite and no standalone job runs on this host"
MEMBERS_SHOWN = 20
ENDED_SHOWN = 10
SENTENCE_SHOWN = 1_000
"""Characters of a job's sentence in the table; --json has all of it."""
SILENT_BEATS = 5
"""Missing heartbeats after which a node is shown as silent."""
LATE = 0.5
"""Seconds. If the lighthouse is later than this, it finds lost hosts noticeably later."""
STANDBY_MISSING = 10.0
"""Seconds without a sign of a standby after which it counts as missing."""
RECENT = 300.0
"""Seconds for which refused messages are a warning."""
LOST_NODES = "a lost node is shown until it is back, or until seamark forget NODE removes it"
REFUSALS = {
    "unknown_key": "connections with an unknown key",
    "revoked_key": "connections and messages with a revoked key",
    "not_allowed": "messages that their sender may not send",
    "other_node": "messages in the name of another node",
}
"""The reasons that daemons count, in words."""

Daemons = tuple[CoordinatorStatus | str, LighthouseStatus | str]


@dataclass(frozen=True, slots=True)
class Row:
    """A line of a table; ``bad`` rows are red."""

    cells: tuple[str, ...]
    bad: bool = False


@dataclass(frozen=True, slots=True)
class Replicas:
    """The replica groups of a job: the state of their quorum, the failed groups first, and how many are not shown."""

    sentence: str
    rows: list[Row]
    more: int


@dataclass(slots=True)
class Report:
    """The content of the output."""

    code: int = SUCCEEDED
    problems: list[str] = field(default_factory=list)
    """The reasons for an exit code that is not 0."""
    notes: list[str] = field(default_factory=list)
    """Warnings, in red; they don't change the exit code."""
    remarks: list[str] = field(default_factory=list)
    """Information that is no warning."""
    daemons: list[Row] = field(default_factory=list)
    nodes: list[Row] = field(default_factory=list)
    gpus: list[Row] = field(default_factory=list)
    """For each node: the GPUs of each job, and the free ones."""
    jobs: list[Row] = field(default_factory=list)
    members: dict[str, list[Row]] = field(default_factory=dict)
    """By job."""
    more_members: dict[str, int] = field(default_factory=dict)
    """By job: how many members have no row."""
    more_ended: int = 0
    """How many ended jobs have no row."""
    replicas: dict[str, Replicas] = field(default_factory=dict)
    datasets: list[Row] = field(default_factory=list)
    standalone: dict[str, StandaloneReport] = field(default_factory=dict)
    """By job, if no suite runs."""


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
    problems = [f"{job}: {problem}" for job, one in standalone.items() for problem in one.report.problems]
    if orphaned:
        text = (
            f"no daemon runs here, but ranks of {', '.join(orphaned)} do: seamark up continues these jobs, seamark "
            "down stops them"
        )
        return Report(UNREACHABLE, [text, *problems], remarks=[text], standalone=standalone)
    if standalone:
        code = max(one.report.code for one in standalone.values())
        return Report(code, problems, remarks=["no suite runs on this host"], standalone=standalone)
    return Report(UNREACHABLE, [sentence], remarks=[sentence])


def assess(
    coordinator: CoordinatorStatus | str, lighthouse: LighthouseStatus | str, exposed: Sequence[str] = ()
) -> Report:
    """The report for a suite. ``exposed`` are addresses that other machines can reach without keys."""
    report = Report()
    for address in exposed:
        report.notes.append(f"{address} is open to the network without keys: everyone there can run programs")
    report.daemons = [_daemon(report, "lighthouse", lighthouse), _daemon(report, "coordinator", coordinator)]
    if isinstance(coordinator, CoordinatorStatus):
        _heads(report, coordinator.heads)
    if isinstance(lighthouse, LighthouseStatus):
        _refusals(report, "the lighthouse", lighthouse.dropped, lighthouse.dropped_ago)
        if lighthouse.lateness > LATE:
            late = duration(lighthouse.lateness)
            report.notes.append(f"the lighthouse runs {late} late: its host is busy, so that it finds losses later")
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
            (report.notes if last < RECENT else report.remarks).append(sentence.format(daemon, duration(last), what))


def _daemon(report: Report, role: str, answer: CoordinatorStatus | LighthouseStatus | str) -> Row:
    if isinstance(answer, str):
        report.problems.append(f"the {role} is unreachable: {answer}")
        return Row((role, "unreachable", "", "", "", "", answer), bad=True)
    trouble = answer.trouble if isinstance(answer, CoordinatorStatus) else answer.sentence
    if trouble:
        report.problems.append(f"the {role}: {trouble}")
    version = version_of(answer.software)
    cells = (role, "up", str(answer.pid), duration(answer.uptime), version, str(answer.epoch), trouble)
    return Row(cells, bad=bool(trouble))


def _heads(report: Report, heads: Sequence[HeadStatus]) -> None:
    """The daemons of a suite with several heads. A standby may be away for a moment, for instance while it restarts."""
    for role in dict.fromkeys(one.role for one in heads):
        report.remarks += [f"{role}: {one.address} leads" for one in heads if one.role == role and one.leads]
        others = [one for one in heads if one.role == role and not one.leads]
        for one in others:
            state = "standby" if one.waits else f"not seen for {duration(one.seen)}"
            report.daemons.append(Row((role, state, "", "", "", "", one.address), bad=one.seen > STANDBY_MISSING))
        if others and all(one.seen > STANDBY_MISSING for one in others):
            where = ", ".join(one.address for one in others)
            report.problems.append(f"the {role} has no standby: start the daemons at {where} (seamark up)")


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
    places = {} if isinstance(coordinator, str) else {node.node: node for node in coordinator.nodes}
    absent = {} if isinstance(coordinator, str) else {node.node: node for node in coordinator.absent_nodes}
    versions = _other_versions(coordinator)
    health = {} if isinstance(lighthouse, str) else {node.node: node for node in lighthouse.nodes}
    for name in sorted((places.keys() | health.keys()) - absent.keys()):
        version, place = versions.get(name, ""), places.get(name)
        slots = f"{place.used}/{place.slots}" if place else "?"
        faults, since = _history(place)
        if name in health:
            assert not isinstance(lighthouse, str)
            beat, silent_after = health[name], SILENT_BEATS * lighthouse.beat_interval
            state, bad = _node_state(report, beat, silent_after, place)
            age = duration(beat.beat_age)
        elif isinstance(lighthouse, str):
            age, state, bad = "", "unknown: the lighthouse is unreachable", True
        elif place and place.draining:
            # Its agent has probably ended. A node that drains is not missed.
            age, state, bad = "", f"drains: {place.draining}", False
        else:
            why = _release_mismatch(coordinator, version)
            report.problems.append(f"node {name} sends no heartbeat to the lighthouse{why}")
            age, state, bad = "", "no heartbeat", True
        report.nodes.append(Row((name, slots, age, version, faults, since, state), bad))
    report.nodes += [_absent_node(report, node) for node in absent.values()]
    if any(node.state == "lost" for node in absent.values()):
        report.remarks.append(LOST_NODES)


def _history(node: NodeStatus | None) -> tuple[str, str]:
    """The faults of a node, and the time of its last change; empty if the coordinator does not know them."""
    if node is None or not node.state:
        return "", ""
    # The logs of other systems are searched for the moment at which a host was lost.
    return str(node.faults), date_and_time(node.since, seconds=node.state == "lost")


def _absent_node(report: Report, node: NodeStatus) -> Row:
    """A node that is lost is a problem until it is back or removed. One that has left in order is none."""
    faults, since = _history(node)
    is_lost = node.state == "lost"
    if is_lost:
        report.problems.append(f"node {node.node} is lost since {since}: {node.reason}")
    return Row((node.node, f"0/{node.slots}", "", "", faults, since, f"{node.state}: {node.reason}"), is_lost)


def _node_state(report: Report, beat: NodeHealth, silent_after: float, place: NodeStatus | None) -> tuple[str, bool]:
    """A node's state in words, and whether it is a problem."""
    verdict = beat.verdict or ("silent" if beat.beat_age > silent_after else "")
    if verdict:
        report.problems.append(f"node {beat.node}: {verdict}, last beat {duration(beat.beat_age)} ago")
    unhealthy = f"takes no more jobs: {place.unhealthy}" if place and place.unhealthy else ""
    if unhealthy:
        report.problems.append(f"node {beat.node} {unhealthy}")
    draining = f"drains: {place.draining}" if place and place.draining else ""
    cut_off = place.reason if place and place.state == "up" else ""
    if cut_off:
        report.problems.append(f"node {beat.node} {cut_off}")
    return verdict or draining or unhealthy or cut_off or "ok", bool(verdict or unhealthy or cut_off)


def _gpus(coordinator: CoordinatorStatus) -> list[Row]:
    uses: dict[tuple[str, str], list[GpuUse]] = {}
    for use in coordinator.gpus:
        uses.setdefault((use.node, use.job), []).append(use)
    rows = [
        Row((node, ",".join(use.gpu for use in found), job, ",".join(str(use.rank) for use in found)))
        for (node, job), found in uses.items()
    ]
    rows += [Row((node.node, ",".join(node.free_gpus), "(free)", "")) for node in coordinator.nodes if node.free_gpus]
    return sorted(rows, key=lambda row: row.cells[0])


def _jobs(report: Report, coordinator: CoordinatorStatus, waiting: dict[str, str]) -> None:
    living = [job for job in coordinator.jobs if job.state not in ENDED]
    ended = ended_jobs(coordinator)
    report.more_ended = max(0, len(ended) - ENDED_SHOWN)
    for job in [*living, *ended[-ENDED_SHOWN:]]:
        sentence = present_sentence(job, waiting)
        about = coordinator.details.get(job.job, JobDetails())
        problem = job_problem(job, sentence, len(about.finished))
        if problem:
            report.problems.append(problem)
        ranks = f"{job.alive}/{job.world_size}"
        counts = (str(max(job.iteration, 0)), str(job.restarts), ranks, str(job.step))
        guest = coordinator.users.get(job.job)
        user = user_name(guest_id(guest)) if guest else about.user
        began = date_and_time(about.submitted_at) if about.submitted_at >= 0 else ""
        row = (job.job, user, began, job.state.lower(), *counts, shortened(sentence, SENTENCE_SHOWN))
        report.jobs.append(Row(row, bad=bool(problem)))
        report.datasets += [_dataset(job.job, one) for one in job.datasets]
    for job in living:
        report.notes += [f"job {job.job}: {note}" for note in dict.fromkeys([*job.notes, job.notice]) if note]
        finished = set(coordinator.details.get(job.job, JobDetails()).finished)
        members = sorted(coordinator.members.get(job.job, []), key=partial(worst_first, finished))
        report.members[job.job] = [_member(member, finished) for member in members[:MEMBERS_SHOWN]]
        report.more_members[job.job] = max(0, len(members) - MEMBERS_SHOWN)


def ended_jobs(coordinator: CoordinatorStatus) -> list[JobStatus]:
    """The jobs that have ended, the latest last. The coordinator lists them by their submission or name."""

    def ended_at(job: JobStatus) -> float:
        began = coordinator.details.get(job.job, JobDetails()).submitted_at
        return began + job.running_for if began >= 0 else began

    return sorted((job for job in coordinator.jobs if job.state in ENDED), key=ended_at)


def present_sentence(job: JobStatus, waiting: Mapping[str, str]) -> str:
    """Why a job has ended, or what it does or waits for. ``waiting`` says what the quorum of each waits for."""
    if job.state in (*ENDED, "PENDING"):
        return job.result or job.sentence
    return waiting.get(job.job) or job.sentence


def _dataset(job: str, one: DatasetStatus) -> Row:
    progress = f"{100 * one.done / one.total:.1f} %" if one.total else ""
    counts = (one.done, one.leased, one.quarantined, one.failed, one.skipped)
    cells = (job, one.name, str(one.total), progress, *(str(count) for count in counts))
    return Row(cells, bad=one.quarantined + one.failed > 0)


def job_problem(job: JobStatus, sentence: str, finished: int) -> str:
    """What is wrong with a running or waiting job, of which so many ranks have finished; empty if nothing is."""
    if job.state == "PENDING":
        return f"job {job.job} {'' if sentence.startswith('waits') else 'waits for free slots: '}{sentence}"
    if job.state == "RUNNING" and job.alive + finished < job.world_size:
        return f"job {job.job} runs with {job.alive} of {job.world_size} ranks: {sentence}"
    if job.sentence.startswith(NO_PROGRESS):
        return f"job {job.job} {job.sentence}"
    return f"job {job.job}: {job.unsaved}" if job.unsaved and job.state not in ENDED else ""


def worst_first(finished: Collection[str], member: MemberStatus) -> tuple[bool, int, int]:
    """Sorts the ranks that are missing before the others, and these by their steps."""
    return member.alive or member.member in finished, member.step, member.rank


def rank_state(finished: Collection[str], member: MemberStatus) -> tuple[str, bool]:
    """The state of a rank in words, and whether the job misses it."""
    if member.alive:
        return "alive", False
    if member.member in finished:
        return "finished", False
    return "dead" if member.pid else "not started", True


def _member(member: MemberStatus, finished: Collection[str]) -> Row:
    state, bad = rank_state(finished, member)
    return Row((str(member.rank), member.node, str(member.pid), state, _step(member.step)), bad)


def _step(step: int) -> str:
    return str(step) if step >= 0 else "none yet"


def _replicas(report: Report, group: GroupStatus) -> Replicas:
    for event in group.failures:
        if event.failure.cause.kind != "left":
            text = first_line(event.failure.cause.text)
            report.problems.append(f"job {group.job}: {event.failure.member} {event.failure.kind}: {text}")
    rows = [*map(_failed_replica, group.failures), *map(_replica, group.members)]
    return Replicas(group.reason, rows[:MEMBERS_SHOWN], max(0, len(rows) - MEMBERS_SHOWN))


def _failed_replica(event: FailureEvent) -> Row:
    failure = event.failure
    left = failure.cause.kind == "left"
    return Row((failure.member, "", "", "left" if left else failure.kind, first_line(failure.cause.text)), bad=not left)


def _replica(member: GroupMember) -> Row:
    state = "joined" if member.joined else "alive"
    return Row((member.member, duration(member.beat_age), _step(member.step), state, ""))
