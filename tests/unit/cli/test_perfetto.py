"""The trace of ``seamark why --perfetto``: tracks, slices and arrows as Perfetto needs them."""

from __future__ import annotations

import json
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from seamark._protocol.messages import Cause, Failure, Incident, Member, Stamps
from seamarkd.cli.show.perfetto import trace, write_trace
from seamarkd.common.timeline import on_one_clock, segments, total
from seamarkd.remote.errors import CommandError

AHEAD = 50_000.0
"""Seconds by which the clock of host b is ahead of that of host a, where the lighthouse is."""
MEMBERS = [Member(f"job/{rank}", f"i{rank}", rank, "ab"[rank // 2], rank % 2) for rank in range(4)]


def survivor(ahead: float) -> Stamps:
    times = {"told": 1.02, "aborted": 1.03, "left": 1.04, "joined": 1.05, "answered": 1.201, "group_ready": 1.3}
    return Stamps(**{name: at + ahead for name, at in times.items()}, first_step=1.5 + ahead)


def incident(ahead: float = 0.0, number: int = 1) -> Incident:
    """Rank 2 on host b is killed and replaced."""
    cause = Cause("signal", 9, "killed by SIGKILL\nmore")
    culprit = Failure("lost", "job/2", "old", 2, "b", 0, cause, -1.0, 1.0 + ahead, 1.01, "canary")
    return Incident(
        number=number,
        group="ranks",
        iteration=number - 1,
        failures=[culprit],
        consequences=[],
        next_iteration=number,
        quorum_at=1.2,
        members=MEMBERS,
        stamps={
            "job/0": survivor(0.0),
            "job/1": survivor(0.0),
            "job/2": Stamps(joined=1.19 + ahead, answered=1.2005 + ahead, group_ready=1.3 + ahead),
            "job/3": survivor(ahead),
        },
        started={"job/2": 1.015 + ahead},
        log_tail=[],
    )


def events(found: dict[str, Any], *phases: str) -> list[dict[str, Any]]:
    return [event for event in found["traceEvents"] if event["ph"] in phases]


def track(found: dict[str, Any], name: str) -> int:
    (label,) = [
        event for event in events(found, "M") if event["name"] == "thread_name" and event["args"]["name"] == name
    ]
    return int(label["tid"])


def test_each_rank_has_a_track_with_its_phases() -> None:
    found = trace("job", [incident()])
    assert json.loads(json.dumps(found)) == found
    titles = [event["args"]["name"] for event in events(found, "M") if event["name"].endswith("_name")]
    assert titles == ["job job", "incidents", "rank 0", "rank 1", "rank 2", "rank 3"]
    on = {
        name: [event["name"] for event in events(found, "X") if event["tid"] == track(found, name)]
        for name in titles[1:]
    }
    assert on["incidents"] == ["#1 rank 2 lost"]
    assert on["rank 0"] == [
        "abort the process groups",
        "leave the function",
        "ask to join",
        "wait for the quorum",
        "make the process group",
        "do the first step",
    ]
    assert on["rank 2"] == [
        "lost: killed by SIGKILL",
        "start a new process",
        "wait for the quorum",
        "make the process group",
    ]


def test_an_arrow_leads_from_the_fault_to_each_rank_that_was_told() -> None:
    found = trace("job", [incident(), incident(number=2)])
    begins, ends = events(found, "s"), events(found, "f")
    assert [event["id"] for event in begins] == [event["id"] for event in ends] == list(range(1, 7))
    assert {event["tid"] for event in begins} == {track(found, "rank 2")}
    assert [event["tid"] for event in ends[:3]] == [track(found, f"rank {rank}") for rank in (0, 1, 3)]
    for event in (*begins, *ends):
        around = [each for each in events(found, "X") if each["tid"] == event["tid"] and each["ts"] == event["ts"]]
        assert around, "Perfetto ties the end of an arrow to the slice that begins there"


@pytest.mark.parametrize("ahead", [0.0, AHEAD, -0.5])
def test_the_times_of_several_hosts_are_put_on_one_clock(ahead: float) -> None:
    found = trace("job", [incident(ahead)])
    slices = events(found, "X")
    assert min(event["ts"] for event in found["traceEvents"] if "ts" in event) == 0
    assert max(event["ts"] + event["dur"] for event in slices) == pytest.approx(0.5e6, abs=2_000)
    for number in {event["tid"] for event in slices}:
        for event, following in pairwise(event for event in slices if event["tid"] == number):
            assert event["ts"] + event["dur"] <= following["ts"] + 0.002, "slices of a track don't overlap"
    assert total(segments(on_one_clock(incident(ahead)))) == pytest.approx(0.5, abs=0.002)


def test_a_fault_without_a_quorum_is_drawn_although_its_host_has_another_clock() -> None:
    alone = replace(incident(AHEAD), members=[], stamps={}, started={}, next_iteration=-1, quorum_at=-1.0)
    (fault,) = [event for event in events(trace("job", [alone]), "X") if event["name"].startswith("lost")]
    assert fault["dur"] < 2


def test_the_trace_is_written_to_a_file_or_the_error_is_reported(tmp_path: Path) -> None:
    write_trace(tmp_path / "t.json", "job", [])
    assert events(json.loads((tmp_path / "t.json").read_text()), "X") == []
    with pytest.raises(CommandError, match="--perfetto: can't write .*none/t.json: No such file"):
        write_trace(tmp_path / "none/t.json", "job", [])
