"""A command gets each event once and in order, and is told which ones it has missed."""

from __future__ import annotations

from msgspec.structs import replace

from seamark._protocol.messages import (
    CompletedEvent,
    Event,
    EventBeat,
    FailureEvent,
    QuorumEvent,
    RecoveredEvent,
    Snapshot,
)
from seamarkd.remote.errors import UnreachableError
from seamarkd.remote.event_reader import RESTARTED, EventReader
from support.events import lost, quorum, recovered, replica_lost


def snapshot(*events: Event, latest: int, epoch: int = 1, completed: bool = False) -> Snapshot:
    failures = [event for event in events if isinstance(event, FailureEvent)]
    quorums = [event for event in events if isinstance(event, QuorumEvent)]
    returns = [event for event in events if isinstance(event, RecoveredEvent)]
    return Snapshot(1, "j", epoch, latest, failures, quorums, completed, "", returns)


class Lighthouse:
    """A lighthouse that answers with this snapshot."""

    def __init__(self, answer: Snapshot | None = None) -> None:
        self.answer = answer
        self.asked = 0

    def __call__(self, name: str) -> Snapshot | None:
        self.asked += 1
        return self.answer


def test_history_is_in_order_and_says_what_is_no_longer_kept() -> None:
    reader = EventReader(Lighthouse(snapshot(lost(1), lost(5), quorum(2), quorum(6), latest=8, completed=True)))
    assert reader.history("j") == [
        lost(1),
        quorum(2),
        "j: events 3-4 were no longer kept by the lighthouse",
        lost(5),
        quorum(6),
        "j: event 7 was no longer kept by the lighthouse",
        CompletedEvent("j", "ranks", 1, 8),
    ]


def test_recoveries_are_part_of_the_history() -> None:
    history = [replica_lost(), recovered(4)]
    reader = EventReader(Lighthouse(snapshot(*history, latest=4)))
    assert reader.history("j") == ["j: events 1-2 were no longer kept by the lighthouse", *history]


def test_an_event_comes_out_once_and_a_gap_is_filled_from_a_snapshot() -> None:
    lighthouse = Lighthouse(snapshot(lost(1), quorum(2), latest=2))
    reader = EventReader(lighthouse)
    reader.history("j")
    assert reader.event(lost(1)) == []
    assert reader.event(lost(3)) == [lost(3)]
    assert reader.event(lost(3)) == []
    lighthouse.answer = snapshot(lost(3), quorum(4), lost(5), quorum(6), latest=6)
    expected = ["j: events 4-5 were missed and requested again", quorum(4), lost(5), quorum(6)]
    assert reader.event(quorum(6)) == expected
    assert lighthouse.asked == 2


def test_a_snapshot_is_requested_only_if_the_beat_shows_missed_events() -> None:
    lighthouse = Lighthouse(snapshot(lost(1), latest=1))
    reader = EventReader(lighthouse)
    reader.history("j")
    assert reader.beat(EventBeat(1, {"j": 1, "other": 9}, {}), "j") == []
    assert lighthouse.asked == 1
    lighthouse.answer = snapshot(lost(1), quorum(2), latest=2)
    assert reader.beat(EventBeat(1, {"j": 2}, {}), None) == ["j: event 2 was missed and requested again", quorum(2)]


def test_numbers_begin_again_after_a_restart_of_the_lighthouse() -> None:
    for answer in (None, snapshot(lost(1, 2), latest=1, epoch=2)):
        lighthouse = Lighthouse(snapshot(quorum(9), latest=9))
        reader = EventReader(lighthouse)
        reader.history("j")
        lighthouse.answer = answer
        started = "j: the lighthouse was restarted and numbers its events from 1 again"
        assert reader.event(lost(1, 2)) == [started, lost(1, 2)]
        assert reader.event(quorum(10)) == []
        assert reader.event(quorum(2, 2)) == [quorum(2, 2)]


def test_a_received_event_is_returned_although_no_snapshot_arrives() -> None:
    def silent(name: str) -> Snapshot | None:
        raise UnreachableError("no answer")

    reader = EventReader(silent)
    assert reader.event(lost(3)) == ["j: no answer", "j: events 1-2 were no longer kept by the lighthouse", lost(3)]


def test_a_restart_of_the_lighthouse_is_reported_once_for_each_job() -> None:
    reader = EventReader(Lighthouse())
    reader.event(lost(1))
    reader.event(replace(lost(1), job="k"))
    beat = EventBeat(2, {"j": 0, "k": 0, "new": 0}, {})
    assert reader.beat(beat, None) == [f"j: {RESTARTED}", f"k: {RESTARTED}"]
    assert reader.beat(beat, None) == []
