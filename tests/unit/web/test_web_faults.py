"""The list of faults: each event once, whatever is missed or repeated."""

from __future__ import annotations

import random

from msgspec.structs import replace

from seamark._protocol.messages import (
    ALL_RESTARTED,
    IS_RUNNING,
    UNDECIDED,
    Cause,
    Failure,
    FailureEvent,
    Incident,
    Member,
    QuorumEvent,
    Snapshot,
)
from seamarkd.common.detectors import MISSED_HEARTBEATS
from seamarkd.web.recent_faults import EXPLAINED, KEPT, RecentFaults
from support.statuses import job

OFFSET = 1_000.0


def failed(
    sequence: int, rank: int, kind: str = "signal", epoch: int = 1, job: str = "j", detector: str = "c"
) -> FailureEvent:
    at = float(sequence)
    cause = Cause(kind, text=f"killed {rank}")  # type: ignore[arg-type]
    failure = Failure("lost", f"{job}/{rank}", "i", rank, "n", 0, cause, at, at, at, detector)
    return FailureEvent(job, "ranks", epoch, sequence, failure)


def answered(sequence: int, restarts: int = 1) -> QuorumEvent:
    members = [Member("j/0", "i0", 0, "n", 0)]
    return QuorumEvent("j", "ranks", 1, sequence, 1, 0, 1, restarts, members, sequence + 0.25, 0, [])


def shown(faults: RecentFaults) -> list[tuple[int, float | None]]:
    return [(fault.failure.rank, fault.at) for fault in faults.newest_first()]


def test_a_fault_is_shown_at_once_and_asked_for_again_when_the_coordinator_has_decided() -> None:
    faults, event = RecentFaults(), failed(1, 3, "exit")
    assert not faults.add(event, OFFSET)
    assert not faults.add(answered(2), OFFSET)
    (fault,) = faults.to_explain()
    assert (fault.at, fault.outcome) == (1_001.0, UNDECIDED), "a quorum says nothing about the outcome"
    faults.observe([replace(job("j"), activity=IS_RUNNING)])
    fault.asked = True
    faults.observe([replace(job("j"), activity=IS_RUNNING)])
    assert faults.to_explain() == []
    faults.observe([replace(job("j"), activity=IS_RUNNING, outcomes={ALL_RESTARTED: 1})])
    assert faults.to_explain() == [fault]
    faults.explain("j", [Incident(1, "ranks", 0, [event.failure], [], -1, -1.0, [], {}, {}, [], outcome=ALL_RESTARTED)])
    assert (fault.outcome, faults.to_explain()) == (ALL_RESTARTED, [])


def test_ranks_that_join_or_leave_a_node_that_drains_are_no_faults() -> None:
    faults = RecentFaults()
    faults.add(failed(1, 3, "joined"), OFFSET)
    faults.add(failed(2, 3, "node", detector="drain"), OFFSET)
    assert shown(faults) == []
    faults.add(failed(3, 3, "node", detector=MISSED_HEARTBEATS), OFFSET)
    assert [rank for rank, _ in shown(faults)] == [3]


def test_events_arrive_in_any_order_with_snapshots_between_them() -> None:
    events = [failed(1, 1), answered(2), failed(3, 2), failed(4, 3), answered(5), failed(6, 4)]
    expected = [(4, 1_006.0), (3, 1_004.0), (2, 1_003.0), (1, 1_001.0)]
    for seed in range(200):
        chance = random.Random(seed)
        faults = RecentFaults()
        for event in events:
            if chance.random() < 0.5:
                faults.add(event, OFFSET)
            if chance.random() < 0.2:
                faults.catch_up(snapshot(events, event.sequence), OFFSET)
        if faults.missed(1, {"j": 6}):
            faults.catch_up(snapshot(events, 6), OFFSET)
        assert shown(faults) == expected, seed
        assert faults.missed(1, {"j": 6}) == []


def snapshot(events: list[FailureEvent | QuorumEvent], until: int) -> Snapshot:
    past = [event for event in events if event.sequence <= until]
    failures = [event for event in past if isinstance(event, FailureEvent)]
    quorums = [event for event in past if isinstance(event, QuorumEvent)]
    return Snapshot(0, "j", 1, until, failures, quorums, False, "")


def test_a_missed_event_is_noticed_and_a_restarted_lighthouse_counts_again() -> None:
    faults = RecentFaults()
    assert faults.add(failed(2, 1), OFFSET)
    assert not faults.add(failed(1, 7, epoch=2), OFFSET)
    assert not faults.add(failed(9, 5, epoch=1), OFFSET), "a late event of the former lighthouse"
    assert {rank for rank, _ in shown(faults)} == {1, 7}


def test_faults_get_their_time_when_the_clock_is_known() -> None:
    faults = RecentFaults()
    faults.add(failed(1, 1), None)
    assert shown(faults) == [(1, None)]
    faults.date(OFFSET)
    assert shown(faults) == [(1, 1_001.0)]


def test_the_signal_of_a_death_comes_from_the_incident() -> None:
    faults = RecentFaults()
    event = failed(1, 1)
    faults.add(event, OFFSET)
    (vague,) = faults.to_explain()
    known = replace(event.failure, cause=Cause("signal", 9, "killed by SIGKILL"))
    incidents = [Incident(1, "ranks", 0, [known], [], -1, -1.0, [], {}, {}, [], outcome=ALL_RESTARTED)]
    assert not faults.explain("other", incidents)
    assert faults.explain("j", incidents)
    assert not faults.explain("j", incidents), "nothing is new"
    assert (faults.to_explain(), vague.is_vague) == ([], False)
    assert faults.newest_first()[0].failure.cause.text == "killed by SIGKILL"


def test_each_hang_of_a_process_gets_its_own_cause_and_the_rank_that_is_waited_for() -> None:
    faults = RecentFaults()
    events = [failed(1, 0, "hang"), failed(2, 0, "hang")]
    events = [replace(event, failure=replace(event.failure, kind="faulted")) for event in events]
    incidents = []
    for number, event in enumerate(events, 1):
        faults.add(event, OFFSET)
        known = replace(event.failure, rank=number, incarnation="x", cause=Cause("hang", text=f"hangs\nplace {number}"))
        incidents.append(Incident(number, "ranks", 0, [known], [], -1, -1.0, [], {}, {}, []))
    faults.explain("j", incidents)
    named = [(fault.failure.rank, fault.failure.cause.text) for fault in faults.newest_first()]
    assert named == [(2, "hangs\nplace 2"), (1, "hangs\nplace 1")]


def test_the_cause_of_a_fault_is_asked_for_once_and_not_for_old_faults() -> None:
    faults = RecentFaults()
    for number in range(1, 2 * EXPLAINED):
        faults.add(failed(number, number), OFFSET)
    asked = faults.to_explain()
    assert [fault.failure.rank for fault in asked] == list(range(2 * EXPLAINED - 1, EXPLAINED - 1, -1))
    for fault in asked:
        fault.asked = True
    assert faults.to_explain() == []
    faults.add(failed(2 * EXPLAINED, 7), OFFSET)
    assert [fault.failure.rank for fault in faults.to_explain()] == [7]


def test_only_the_latest_faults_are_kept() -> None:
    faults = RecentFaults()
    for number in range(1, 2 * KEPT):
        faults.add(failed(number, number), OFFSET)
    assert len(shown(faults)) == KEPT
    assert shown(faults)[0][0] == 2 * KEPT - 1
