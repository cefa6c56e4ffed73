"""Answers of the daemons to a request for their status."""

from __future__ import annotations

import io
from collections.abc import Sequence

from rich.console import Console

from seamark._protocol.messages import (
    REPLICAS,
    CoordinatorStatus,
    FailureEvent,
    GroupMember,
    GroupStatus,
    JobStatus,
    LighthouseStatus,
    MemberStatus,
    NodeHealth,
    NodeStatus,
)
from seamarkd.cli.show.status_tables import draw
from seamarkd.views.status import assess


def job(name: str = "j", state: str = "RUNNING", alive: int = 2, world: int = 2, sentence: str = "fine") -> JobStatus:
    return JobStatus(1, name, state, 0, 3, alive, world, 4, 1, 50, {}, sentence, "", "", [], 0, 9.0)


def member(rank: int, *, alive: bool = True, step: int = 50) -> MemberStatus:
    return MemberStatus(f"j/{rank}", rank, "n", 100 + rank, alive, step)


def coordinator(
    *jobs: JobStatus, trouble: str = "", nodes: tuple[str, ...] = ("n",), members: list[MemberStatus] | None = None
) -> CoordinatorStatus:
    places = [NodeStatus(node, 8, 2) for node in nodes]
    return CoordinatorStatus(1, 7, "seamark 1", 42, 60.0, trouble, places, list(jobs), {"j": members or []})


def lighthouse(
    *groups: GroupStatus,
    age: float = 0.1,
    verdict: str = "",
    sentence: str = "",
    waiting: dict[str, str] | None = None,
    late: float = 0.0,
) -> LighthouseStatus:
    nodes = [NodeHealth("n", age, verdict)]
    return LighthouseStatus(
        1, 7, "seamark 1", 41, 60.0, sentence, nodes, waiting or {}, list(groups), {}, 0.1, late, 0.0
    )


def replicas(*failures: FailureEvent, count: int = 2, group: str = REPLICAS) -> GroupStatus:
    members = [GroupMember(f"r{number}", "i", "", 0.3, number - 1, number == 1) for number in range(count)]
    return GroupStatus("j", group, 9, "waits for 1 more replica", True, members, list(failures))


def drawn(*answers: CoordinatorStatus | LighthouseStatus | str, exposed: Sequence[str] = ()) -> str:
    out = io.StringIO()
    Console(file=out, width=200).print(draw(assess(*answers, exposed)))  # type: ignore[arg-type]
    return out.getvalue()
