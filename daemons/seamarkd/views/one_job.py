"""Narrows the daemons' status to one job, for ``seamark status JOB``."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from seamark._base.shell import seamark_command
from seamark._base.shortening import listed
from seamark._protocol.messages import CoordinatorStatus, LighthouseStatus
from seamarkd.views.status import Daemons, Finding, Report


def job_names(coordinator: CoordinatorStatus | str, lighthouse: LighthouseStatus | str) -> list[str]:
    """Returns the jobs that the daemons know. Replica groups can run without a coordinator."""
    names = [] if isinstance(coordinator, str) else [status.job for status in coordinator.jobs]
    names += [] if isinstance(lighthouse, str) else [group.job for group in lighthouse.groups]
    return list(dict.fromkeys(names))


def narrowed(job: str, coordinator: CoordinatorStatus | str, lighthouse: LighthouseStatus | str) -> Daemons:
    """Returns both answers without the other jobs, and without the nodes that don't concern ``job``."""
    nodes = _nodes_of(job, coordinator)
    if isinstance(coordinator, CoordinatorStatus):
        coordinator = replace(
            coordinator,
            jobs=[status for status in coordinator.jobs if status.job == job],
            members=_only(job, coordinator.members),
            details=_only(job, coordinator.details),
            users=_only(job, coordinator.users),
            gpus=[use for use in coordinator.gpus if use.job == job],
            nodes=[node for node in coordinator.nodes if nodes is None or node.node in nodes],
            absent_nodes=[node for node in coordinator.absent_nodes if nodes is None or node.node in nodes],
        )
    if isinstance(lighthouse, LighthouseStatus):
        lighthouse = replace(
            lighthouse,
            groups=[group for group in lighthouse.groups if group.job == job],
            waiting=_only(job, lighthouse.waiting),
            nodes=[node for node in lighthouse.nodes if nodes is None or node.node in nodes],
        )
    return coordinator, lighthouse


def without_job(job: str, others: Sequence[str], code: int) -> Report:
    """The report for a job that no running daemon knows."""
    known = f"; the jobs are: {listed(others)}" if others else ""
    sentence = f"no job {job} runs here{known}. If it has ended, {seamark_command('why', job)} shows its result"
    # The terminal prints no problems, only red rows. There is no row for this one, so it is a remark, too.
    return Report(code, [Finding("problem", sentence), Finding("remark", sentence)])


def _nodes_of(job: str, coordinator: CoordinatorStatus | str) -> set[str] | None:
    """Returns the nodes with ranks of ``job``, or None if any node may concern it, as while it waits for one."""
    if isinstance(coordinator, str):
        return None
    if any(status.job == job and status.state == "PENDING" for status in coordinator.jobs):
        return None
    return {member.node for member in coordinator.members.get(job, [])}


def _only[T](job: str, by_job: dict[str, T]) -> dict[str, T]:
    return {name: value for name, value in by_job.items() if name == job}
