"""``seamark status --watch``: what is shown if there is little room, no colour, or a daemon is away."""

from __future__ import annotations

import io

import pytest
from rich.console import Console

from seamarkd.cli.show.status_tables import Fault, draw_live, share
from seamarkd.views.status import Report, assess
from support.statuses import coordinator, job, lighthouse, member

FAULTS = [
    Fault(-1.0, f"j: rank {number} on n lost: killed by SIGKILL, and much more text than a line has room for")
    for number in range(30)
]


def drawn(report: Report, *, width: int = 80, height: int = 24) -> list[str]:
    out = io.StringIO()
    view = draw_live(report, FAULTS, clock="2026-03-01 14:02:11", height=height)
    Console(file=out, width=width, height=height, no_color=True).print(view)
    return out.getvalue().splitlines()


@pytest.mark.parametrize(("width", "height"), [(80, 24), (80, 10), (40, 24), (200, 60), (80, 1)])
def test_the_view_fits_the_terminal(width: int, height: int) -> None:
    members = [member(rank, alive=rank != 7) for rank in range(64)]
    jobs = [job(f"a-job-with-a-long-name-{number}", sentence="a long sentence " * 9) for number in range(20)]
    nodes = ("n", *(f"node-{number}" for number in range(50)))
    lines = drawn(
        assess(coordinator(job(alive=1), *jobs, nodes=nodes, members=members), lighthouse()), width=width, height=height
    )
    assert len(lines) <= max(1, height - 1)
    assert max(map(len, lines)) <= width


def test_the_worst_comes_first_with_a_mark_that_needs_no_colour() -> None:
    members = [member(rank, alive=rank != 7) for rank in range(9)]
    lines = drawn(assess(coordinator(job("well"), job(alive=1), members=members), lighthouse()), height=60)
    assert lines[0] == "2026-03-01 14:02:11  lighthouse up · coordinator up"
    assert lines[1].startswith("! job j runs with 1 of 2 ranks")
    ranks = lines[lines.index("ranks, worst first") + 2 :]
    assert ranks[0].split()[:3] == ["!", "j", "7"]
    jobs = lines[lines.index("jobs") + 2 :]
    assert [jobs[0].split()[:2], jobs[2].split()[0]] == [["!", "j"], "well"]


def test_an_unreachable_daemon_is_shown_beside_what_the_other_one_knows() -> None:
    lines = drawn(assess("no answer", lighthouse()))
    assert lines[0].endswith("lighthouse up · coordinator unreachable")
    assert "nodes" in lines
    assert drawn(assess("no answer", "no answer"))[0].endswith("lighthouse unreachable · coordinator unreachable")


@pytest.mark.parametrize(
    ("wanted", "room", "given"),
    [
        ([3, 5], 20, [3, 5]),
        ([3, 50], 20, [3, 17]),
        ([50, 50], 20, [10, 10]),
        ([50, 2, 50], 21, [9, 2, 10]),
        ([4], -3, [0]),
    ],
)
def test_small_sections_get_all_their_lines_and_large_ones_share_the_rest(
    wanted: list[int], room: int, given: list[int]
) -> None:
    assert share(wanted, room) == given
