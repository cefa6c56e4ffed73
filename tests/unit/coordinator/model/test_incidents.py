"""The incident record and its picture: root cause first, segments that add up."""

from __future__ import annotations

import io

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from rich.console import Console

from seamark._protocol import cause_codes
from seamark._protocol.messages import (
    REPLACED,
    Cause,
    Failure,
    FailureEvent,
    Incident,
    Joined,
    Member,
    QuorumEvent,
    Stamps,
    Timeline,
    Whereabouts,
    WorkerExited,
    WorkerStarted,
)
from seamarkd.cli.show.events import past_events
from seamarkd.cli.show.history import History
from seamarkd.cli.show.why_output import show_incidents
from seamarkd.common.detectors import NEVER_HEARD, NO_RANK_WORKS, UNKNOWN
from seamarkd.common.timeline import cost, segments, total
from seamarkd.coordinator.model.failures.incidents import IncidentLog

MEMBERS = [Member(f"j/{rank}", f"i{rank}", rank, "n", rank) for rank in range(3)]


def failure(rank: int, kind: str = "lost", *, at: float = 1.0, communication: bool = False) -> Failure:
    cause = Cause(kind="exception" if kind == "faulted" else "signal", text="killed", communication=communication)
    occurred = at if kind == "faulted" else -1.0
    return Failure(kind, f"j/{rank}", f"i{rank}", rank, "n", 0, cause, occurred, at, at + 0.001, "canary")


def failed(log: IncidentLog, reported: Failure, sequence: int = 1) -> None:
    log.failed(FailureEvent("j", "ranks", 1, sequence, reported))


def answered(log: IncidentLog, iteration: int = 1, at: float = 1.05) -> bool:
    return log.answered(QuorumEvent("j", "ranks", 1, 9, 1, 0, iteration, iteration, MEMBERS, at, iteration - 1, []))


def exited(log: IncidentLog, rank: int, status: int) -> None:
    log.exited(WorkerExited(0, "j", 0, f"j/{rank}", f"i{rank}", status, True, False, False, "", "", ["bye"], 0))


def test_an_exit_status_names_the_cause_whether_it_comes_before_or_after_the_event() -> None:
    for late in (True, False):
        log = IncidentLog()
        if not late:
            exited(log, 1, -9)
        failed(log, failure(1))
        if late:
            answered(log)
            exited(log, 1, -9)
        (incident,) = log.incidents
        assert incident.failures[0].cause == Cause(kind="signal", status=9, text="killed by SIGKILL", code="other")
        assert incident.log_tail == ["bye"]


def test_the_root_cause_comes_first() -> None:
    log = IncidentLog()
    failed(log, failure(0, "faulted", at=1.0, communication=True))
    failed(log, failure(1, "faulted", at=1.1))
    failed(log, failure(2, at=1.2))
    assert [reported.rank for reported in log.incidents[0].failures] == [2, 1, 0]


def test_a_lost_node_comes_before_the_ranks_that_have_exited_because_of_it() -> None:
    text = "exited with code 1: RuntimeError: [gloo/transport/tcp/pair.cc:561] Connection closed by peer"
    log = IncidentLog()
    failed(log, msgspec.structs.replace(failure(0, at=1.0), cause=Cause("exit", 1, text, code=cause_codes.PEER_GONE)))
    failed(log, msgspec.structs.replace(failure(1, at=3.0), cause=Cause("node")))
    assert [reported.rank for reported in log.incidents[0].failures] == [1, 0]


def test_one_quorum_ends_one_incident() -> None:
    log = IncidentLog()
    assert not answered(log, iteration=0)
    failed(log, failure(1))
    assert answered(log)
    failed(log, failure(2))
    assert answered(log, iteration=2)
    assert [(incident.number, incident.next_iteration) for incident in log.incidents] == [(1, 1), (2, 2)]


def never_heard(at: float) -> Failure:
    return msgspec.structs.replace(failure(0, at=at), incarnation=UNKNOWN, cause=Cause("node"), detector=NEVER_HEARD)


def test_a_rank_whose_process_no_lighthouse_knew_can_be_lost_again() -> None:
    log = IncidentLog()
    for iteration, at in enumerate([1.0, 1.0, 50.0], start=1):
        failed(log, never_heard(at))
        answered(log, iteration)
    assert [incident.failures[0].detected_at for incident in log.incidents] == [1.0, 50.0]


def test_the_cost_of_a_loss_that_was_found_late_begins_with_the_last_step_even_before_the_boot() -> None:
    log = IncidentLog()
    failed(log, never_heard(1.0))
    log.stood_still(100.0)
    answered(log)
    log.timeline(Timeline("j", "j/1", "i1", 0, 1, Stamps(first_step=3.0)))
    (incident,) = log.incidents
    assert (segments(incident)[0].duration, total(segments(incident))) == (100.0, 102.0)
    assert cost(incident) == "102.00 rank-seconds"


def test_a_changed_incident_is_returned_once() -> None:
    log = IncidentLog()
    failed(log, failure(1))
    assert [incident.number for incident in log.take_changed()] == [1]
    assert log.take_changed() == ()
    log.started(WorkerStarted(0, "j", 0, "j/1", "new", 5, 1.01, "i1"))
    (changed,) = log.take_changed()
    assert changed.started == {"j/1": 1.01}


def alone(log: IncidentLog, *failures: Failure) -> None:
    for sequence, reported in enumerate(failures, log.count + 1):
        log.failed(FailureEvent("j", "ranks", 1, sequence, reported), alone=True)


def replaced(rank: int, at: float) -> WorkerStarted:
    return WorkerStarted(0, "j", 0, f"j/{rank}", "new", 5, at, f"i{rank}")


@pytest.mark.parametrize("early", [False, True])
def test_each_rank_that_is_restarted_alone_has_its_own_incident_and_cost(early: bool) -> None:
    """Its replacement is reported by its agent, its failure by the lighthouse: either may be heard first."""
    log = IncidentLog()
    if early:
        log.started(replaced(1, 1.25))
    alone(log, failure(0, at=1.0), failure(1, at=1.2))
    if not early:
        log.started(replaced(1, 1.25))
    assert [
        (incident.number, [each.rank for each in incident.failures], incident.started) for incident in log.incidents
    ] == [
        (1, [0], {}),
        (2, [1], {"j/1": 1.25}),
    ]
    log.decide(2, REPLACED)
    console = Console(record=True, width=200, file=io.StringIO())
    show_incidents(console, "j", History("runs", log.incidents, [], 0.0), every_rank=False)
    text = console.export_text()
    assert "only rank 1 on n was restarted: forked 50.0 ms later, seen by canary" in text
    again = IncidentLog(log.incidents)
    alone(again, failure(2, at=1.4))
    assert again.count == 3, "nor is one open to a coordinator that was started anew"


def test_ranks_that_go_with_their_node_have_one_incident() -> None:
    log = IncidentLog()
    gone = Cause(kind="node", text="its node is lost")
    alone(log, *(msgspec.structs.replace(failure(rank), cause=gone) for rank in range(2)))
    alone(log, msgspec.structs.replace(failure(2), cause=gone, node="another"))
    assert [[reported.rank for reported in incident.failures] for incident in log.incidents] == [[0, 1], [2]]


def test_an_incident_that_a_restart_of_all_has_ended_is_not_opened_by_a_restart_of_the_coordinator() -> None:
    log = IncidentLog()
    failed(log, failure(0))
    log.restarted(0)
    (changed, *_) = log.take_changed()
    assert changed.closed
    again = IncidentLog([changed])
    failed(again, failure(1))
    assert again.count == 2


def test_a_timeline_belongs_to_the_incident_that_led_to_its_iteration() -> None:
    log = IncidentLog()
    failed(log, failure(1))
    answered(log)
    assert log.timeline(Timeline("j", "j/0", "i0", 0, 1, Stamps(told=1.01)))
    assert not log.timeline(Timeline("j", "j/0", "i0", -1, 0, Stamps()))
    assert log.incidents[0].stamps["j/0"].told == 1.01


def hang(rank: int) -> Failure:
    cause = Cause(kind="hang", text=f"{NO_RANK_WORKS}: it took no step for 20.0 s", code=cause_codes.JOB_HANG)
    return msgspec.structs.replace(failure(rank, "faulted"), cause=cause)


def stands(rank: int, waits_in: str = "") -> Timeline:
    joined = {"0": Joined(7 if waits_in else 6, "all_reduce")}
    whereabouts = Whereabouts(rank, [f"train.py:{rank} in step"], waits_in, joined)
    return Timeline("j", f"j/{rank}", f"i{rank}", 0, 0, Stamps(), whereabouts)


@pytest.mark.parametrize("reporter", [0, 1, 2])
@pytest.mark.parametrize("early", [False, True])
def test_the_incident_of_a_hang_names_the_rank_that_is_waited_for(reporter: int, early: bool) -> None:
    """The lighthouse names the rank that was the last to report that it makes no progress."""
    log = IncidentLog()
    if not early:
        failed(log, hang(reporter))
    for rank in range(3):
        log.timeline(stands(rank, "" if rank == 1 else "all_reduce"), f"n{rank}")
    if early:
        failed(log, hang(reporter))
    assert not log.failed(FailureEvent("j", "ranks", 1, 1, hang(reporter))), "the event is repeated"
    answered(log)
    ((named,),) = (incident.failures for incident in log.incidents)
    assert (named.member, named.incarnation, named.rank) == ("j/1", "i1", 1)
    assert named.node == ("n" if reporter == 1 else "n1")
    assert named.awaited == (1,)
    assert named.places[0].text.startswith("rank 1 is waited for")


@pytest.mark.parametrize("reporter", [0, 1])
def test_the_events_list_a_hang_once_whichever_rank_its_incident_names(reporter: int) -> None:
    log = IncidentLog()
    failed(log, hang(reporter))
    for rank in range(2):
        log.timeline(stands(rank, "" if rank == 1 else "all_reduce"), "n")
    stored = History("", log.incidents, [], 0.0)
    assert past_events("j", stored, [FailureEvent("j", "ranks", 1, 1, hang(reporter))]) == []
    assert len(past_events("j", stored, [])) == 1, "the lighthouse has forgotten it"


def test_the_incident_of_a_hang_keeps_its_rank_if_no_rank_is_waited_for() -> None:
    log = IncidentLog()
    failed(log, hang(2))
    for rank in range(3):
        log.timeline(stands(rank), "n")
    assert log.incidents[0].failures[0].rank == 2


MOMENT = st.one_of(st.just(-1.0), st.floats(1.0, 2.0))


@given(
    st.lists(st.builds(Stamps, *[MOMENT] * 7), min_size=1, max_size=3),
    st.sampled_from([failure(1), failure(1, "faulted")]),
)
def test_segments_follow_each_other_and_add_up_to_the_total(stamps: list[Stamps], culprit: Failure) -> None:
    by_member = {f"j/{rank}": times for rank, times in enumerate(stamps)}
    rows = segments(Incident(1, "ranks", 0, [culprit], [], 1, 1.05, MEMBERS, by_member, {}, []))
    observed = [row for row in rows if row.duration is not None]
    assert all(row.duration >= 0 for row in observed if row.duration is not None)
    assert sum(row.duration or 0.0 for row in rows) == pytest.approx(total(rows), abs=1e-6)
    assert rows[0].end is None or culprit.kind == "faulted", "the kernel tells no time of death"


def test_the_last_rank_through_a_phase_is_named() -> None:
    stamps = {"j/0": Stamps(told=1.01, left=1.02), "j/2": Stamps(told=1.03, left=1.02), "j/1": Stamps(joined=1.2)}
    rows = {
        row.name: row for row in segments(Incident(1, "ranks", 0, [failure(1)], [], 1, 1.3, MEMBERS, stamps, {}, []))
    }
    assert rows["ranks notified"].rank == 2
    assert rows["all asked to join"].rank == 1
    assert rows["process group up"].end is None


def test_brackets_in_an_error_are_shown_as_they_are() -> None:
    log = IncidentLog()
    text = "RuntimeError: [/gloo/pair.cc:561] [bold]"
    failed(log, msgspec.structs.replace(failure(1), cause=Cause(kind="exception", text=text)))
    failed(log, msgspec.structs.replace(failure(2), cause=Cause(kind="exception", text=text)), 2)
    answered(log)
    console = Console(record=True, width=200, file=io.StringIO())
    show_incidents(console, "job[/]", History(text, log.incidents, [], 0.0), every_rank=True)
    assert console.export_text().count(text) == 3


def test_a_restart_is_a_recovery_when_all_ranks_have_made_a_step() -> None:
    log = IncidentLog()
    for iteration, last_step in ((1, -1.0), (2, 2.5)):
        failed(log, msgspec.structs.replace(failure(1), iteration=iteration - 1, incarnation=f"i{iteration}"))
        answered(log, iteration)
        for rank, first_step in enumerate((2.0, 2.1, last_step)):
            assert log.recovered(iteration) is None
            log.timeline(Timeline("j", f"j/{rank}", "i", iteration - 1, iteration, Stamps(first_step=first_step)))
        assert (log.recovered(iteration) is not None) == (last_step >= 0)
