"""What ``seamark events`` prints."""

from __future__ import annotations

import json
from datetime import datetime

import pytest

from seamark._protocol.messages import REPLICAS, Replica
from seamarkd.cli.show.events import NO_TIME, Printer
from seamarkd.lighthouse.events import EventLog
from seamarkd.remote.event_reader import EventReader
from support.events import lost, recovered, replica_lost


def test_events_before_a_moment_are_left_out_with_what_was_missed_before_them(
    capsys: pytest.CaptureFixture[str],
) -> None:
    printer = Printer(as_json=True, offset=0.0, not_before=5.0)
    printer.show(["old gap", lost(3, at=4.0), "new gap", lost(5, at=6.0)])
    out, err = capsys.readouterr()
    assert [json.loads(line)["sequence"] for line in out.splitlines()] == [5]
    assert err == "new gap\n"


def test_an_event_without_a_time_is_as_old_as_the_one_before_it(capsys: pytest.CaptureFixture[str]) -> None:
    printer = Printer(as_json=True, offset=0.0, not_before=5.0)
    printer.show([lost(3, at=4.0), recovered(4), lost(5, at=6.0), recovered(6)])
    assert [json.loads(line)["sequence"] for line in capsys.readouterr().out.splitlines()] == [5, 6]


def test_a_line_names_job_number_and_group(capsys: pytest.CaptureFixture[str]) -> None:
    Printer(as_json=False).show([replica_lost(), recovered(4)])
    assert capsys.readouterr().out.splitlines() == [
        "---------- --:--:--.---  j  #3  replicas  r7 lost: heartbeat timeout",
        "---------- --:--:--.---  j  #4  replicas  r7 is back",
    ]


def replicas(*names: str) -> list[Replica]:
    return [Replica(name, "i", "", "", 0, 1) for name in names]


def test_the_history_of_replica_groups_has_each_change_with_its_time(capsys: pytest.CaptureFixture[str]) -> None:
    log = EventLog("j", 1)
    for step in range(5_000):
        log.replica_quorum(REPLICAS, 1, replicas("a"), "", 10.0 + step)
    log.recovered(REPLICAS, "b", "i", 6_000.0)
    for step in range(5_000):
        log.replica_quorum(REPLICAS, 2, replicas("a", "b"), "", 7_000.0 + step)
    log.completed("ranks", 13_000.0)
    reader = EventReader(lambda job: log.snapshot(1, completed=True, reason="", groups=[]))
    Printer(as_json=True, offset=1e9, time_of=reader.time_of).show(reader.history("j"))
    out, err = capsys.readouterr()
    lines = map(json.loads, out.splitlines())
    times = {line["sequence"]: datetime.fromisoformat(line["time"]).timestamp() - 1e9 for line in lines}
    assert times == {1: 10.0, 5_001: 6_000.0, 5_002: 7_000.0, 10_002: 13_000.0}
    assert err == "", "nothing is missing"


@pytest.mark.parametrize(("as_json", "lines"), [(False, 2), (True, 6)])
def test_a_follower_dates_each_quorum_and_prints_unchanged_ones_only_as_json(
    capsys: pytest.CaptureFixture[str], as_json: bool, lines: int
) -> None:
    log = EventLog("j", 1)
    printer = Printer(as_json=as_json)
    for quorum_id in (1, 1, 1, 2, 2, 2):
        event = log.replica_quorum(REPLICAS, quorum_id, replicas("a"), "")
        printer.show([event], just_received=event)
    out = capsys.readouterr().out
    assert len(out.splitlines()) == lines
    assert NO_TIME not in out
    assert '"time": null' not in out
