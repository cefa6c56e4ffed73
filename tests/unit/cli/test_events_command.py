"""What ``seamark events`` prints."""

from __future__ import annotations

import json

import pytest

from seamarkd.cli.show.events import Printer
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
