"""What a group does about losses, faults, joins and completions: one fault, one event, one restart."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from seamark._protocol.codec import decode, encode
from seamark._protocol.messages import (
    RANKS,
    Cause,
    Completed,
    CompletedEvent,
    FailureEvent,
    Join,
    LastQuorum,
    MemberLost,
    MemberStarted,
    Policy,
    QuorumAnswer,
    QuorumEvent,
    QuorumReset,
    Refused,
    Roster,
    Slot,
    StoreAddress,
    StoreLost,
)
from seamarkd.common.detectors import MISSED_HEARTBEATS, is_planned
from seamarkd.lighthouse.events import EventLog
from seamarkd.lighthouse.group import HEARTBEAT_TIMEOUT, Group
from seamarkd.lighthouse.group_failures import PLACEMENT_WINDOW
from seamarkd.lighthouse.group_quorum import STORE_WINDOW
from seamarkd.lighthouse.incidents import CONSEQUENCES_KEPT, EVIDENCE_WINDOW
from seamarkd.lighthouse.quorum import Decision, compute_quorum
from support.lighthouse_bench import KILLED, WORLD, Bench, members, roster

COMMUNICATION = Cause(kind="exception", text="Connection closed by peer", communication=True)
OWN = Cause(kind="exception", text="ValueError: no")


@pytest.fixture
def bench() -> Bench:
    return Bench()


@pytest.fixture
def running(bench: Bench) -> Bench:
    bench.join(0, 1, 2, 3)
    assert bench.group.session.iteration == 0
    bench.said.clear()
    return bench


def test_the_first_quorum_waits_for_the_whole_roster(bench: Bench) -> None:
    bench.join(0, 1, 2)
    assert bench.sent(QuorumAnswer) == []
    bench.join(3)
    (event,) = bench.published(QuorumEvent)
    assert [member.member for member in event.members] == members()
    assert (event.iteration, event.restarts, event.quorum_id) == (0, 0, (1 << 32) + 1)


def test_ten_thousand_joins_compute_the_quorum_only_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """A decision looks at every member: one for each join would be a hundred million looks."""
    world = 10_000
    monkeypatch.setattr("support.lighthouse_bench.WORLD", world)
    decisions = 0

    def counted(**arguments: Any) -> Decision:
        nonlocal decisions
        decisions += 1
        return compute_quorum(**arguments)

    monkeypatch.setattr("seamarkd.lighthouse.group_quorum.compute_quorum", counted)
    bench = Bench()
    for iteration in range(2):
        bench.join(*range(world))
        (event,) = bench.published(QuorumEvent)[iteration:]
        assert len(event.members) == world
        assert decisions == iteration + 1
        bench.fault(0, OWN, iteration)


def test_the_quorum_event_fits_into_a_message_after_ten_thousand_fault_reports(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = 10_000
    monkeypatch.setattr("support.lighthouse_bench.WORLD", world)
    bench = Bench()
    bench.join(*range(world))
    bench.said.clear()
    for rank in range(world):
        bench.fault(rank, msgspec.structs.replace(COMMUNICATION, text="Connection closed by peer " * 50))
    bench.join(*range(world))
    (event,) = bench.published(QuorumEvent)
    assert len(event.consequences) == CONSEQUENCES_KEPT - 1, "the first was published, for nothing explained it"
    assert decode(encode(event)) == event


def test_the_quorum_answer_is_sent_once_per_connection(bench: Bench) -> None:
    for rank in range(WORLD):
        member = f"job/{rank}"
        join = Join("job", RANKS, 0, member, bench.incarnations[member], rank, -1, 0, 0, [])
        bench.do(bench.group.join(bench.now, b"node-0", join))
    (answer,) = bench.sent(QuorumAnswer)
    assert {recipient.member for recipient in answer.recipients} == set(members())


def test_a_kill_is_one_event_one_restart_and_one_iteration(running: Bench) -> None:
    running.lose(2)
    running.fault(0, COMMUNICATION)
    running.join(0, 1, 3)
    assert running.sent(QuorumAnswer) == []
    running.join(2)
    (failure,) = running.published(FailureEvent)
    assert (failure.failure.member, failure.failure.kind, failure.failure.iteration) == ("job/2", "lost", 0)
    (quorum,) = running.published(QuorumEvent)
    assert (quorum.iteration, quorum.restarts, quorum.ended_iteration) == (1, 1, 0)
    assert [consequence.member for consequence in quorum.consequences] == ["job/0"]


def test_communication_faults_that_overtake_the_death_report_are_no_event_of_their_own(running: Bench) -> None:
    running.fault(0, COMMUNICATION)
    running.fault(1, COMMUNICATION)
    running.join(0, 1)
    running.now += EVIDENCE_WINDOW / 2
    running.lose(2)
    running.join(3, 2)
    (failure,) = running.published(FailureEvent)
    assert failure.failure.member == "job/2"
    assert [consequence.member for consequence in running.published(QuorumEvent)[0].consequences] == ["job/0", "job/1"]
    assert running.sent(QuorumReset) == [], "those who wait already need not ask again"


def test_a_communication_fault_without_a_better_cause_is_published_after_the_window(running: Bench) -> None:
    running.fault(1, COMMUNICATION)
    assert running.published(FailureEvent) == []
    running.now += EVIDENCE_WINDOW
    running.do(running.group.tick(running.now))
    (failure,) = running.published(FailureEvent)
    assert (failure.failure.member, failure.failure.kind) == ("job/1", "faulted")


def test_a_held_back_fault_is_published_before_the_quorum_that_it_caused(running: Bench) -> None:
    for rank in range(WORLD):
        running.fault(rank, COMMUNICATION)
        running.join(rank)
    (failure,) = running.published(FailureEvent)
    (quorum,) = running.published(QuorumEvent)
    assert failure.sequence < quorum.sequence
    assert len(quorum.consequences) == WORLD - 1


def test_a_fault_with_a_cause_of_its_own_is_published_at_once_and_once(running: Bench) -> None:
    running.fault(3, COMMUNICATION)
    running.fault(1, OWN)
    running.fault(0, OWN)
    (failure,) = running.published(FailureEvent)
    assert failure.failure.member == "job/1"
    running.join(0, 1, 2, 3)
    assert [consequence.member for consequence in running.published(QuorumEvent)[0].consequences] == ["job/3", "job/0"]


def test_a_report_of_an_older_iteration_is_dropped(running: Bench) -> None:
    running.fault(1, OWN)
    running.join(0, 1, 2, 3)
    running.said.clear()
    running.fault(2, OWN, iteration=0)
    assert running.said == []


def test_a_loss_is_published_once_per_incarnation(running: Bench) -> None:
    report = MemberLost(0, "job", 0, "job/2", "job/2#0", KILLED, -1.0, running.now, "canary", "job/2#1")
    for _ in range(3):
        running.do(running.group.failures.lost(running.now, report))
    assert len(running.published(FailureEvent)) == 1


def test_two_losses_are_two_events_of_one_incident(running: Bench) -> None:
    running.lose(1)
    running.join(0)
    running.lose(3)
    running.join(1, 2, 3)
    assert [event.failure.member for event in running.published(FailureEvent)] == ["job/1", "job/3"]
    (quorum,) = running.published(QuorumEvent)
    assert quorum.iteration == 1


def test_losing_a_member_that_waits_resets_the_others_at_once(running: Bench) -> None:
    running.lose(1)
    running.join(0, 2)
    running.lose(2)
    assert {recipient.member for reset in running.sent(QuorumReset) for recipient in reset.recipients} == {"job/0"}
    running.join(0, 1, 2, 3)
    assert running.group.session.iteration == 1


def test_a_replacement_that_dies_before_it_joins_is_waited_for_again(running: Bench) -> None:
    running.lose(1)
    running.join(0, 2, 3)
    running.lose(1)
    assert {recipient.member for reset in running.sent(QuorumReset) for recipient in reset.recipients} == {
        "job/0",
        "job/2",
        "job/3",
    }
    running.join(0, 2, 3, 1)
    assert [event.iteration for event in running.published(QuorumEvent)] == [1]


def test_a_loss_between_answer_and_entry_belongs_to_the_new_iteration(running: Bench) -> None:
    running.fault(0, OWN)
    running.join(0, 1, 2, 3)
    running.lose(3)
    assert [event.failure.iteration for event in running.published(FailureEvent)] == [0, 1]


def test_survivors_do_not_go_on_below_the_minimum(running: Bench) -> None:
    running.lose(2)
    running.join(0, 1, 3)
    running.now += 31.0
    running.do(running.group.tick(running.now))
    assert running.sent(QuorumAnswer) == []
    assert "3 of the 4 required ranks have joined" in running.group.quorum.reason


def test_an_old_incarnation_is_refused(running: Bench) -> None:
    running.lose(2)
    stale = Join("job", RANKS, 0, "job/2", "job/2#0", 99, 0, 0, 0, [])
    running.do(running.group.join(running.now, b"w2", stale))
    (refused,) = running.sent(Refused)
    assert (refused.code, refused.member) == ("STALE_GENERATION", "job/2")


def test_an_unknown_member_is_refused(running: Bench) -> None:
    running.do(running.group.join(running.now, b"x", Join("job", RANKS, 0, "job/9", "x", 1, -1, 0, 0, [])))
    assert [refusal.code for refusal in running.sent(Refused)] == ["UNKNOWN_MEMBER"]


def test_a_new_generation_starts_at_the_next_multiple_of_100_iterations(running: Bench) -> None:
    running.do(running.group.set_roster(running.now, roster(1, base=0)))
    for member in members():
        running.incarnations[member] = f"{member}#9"
        running.last[member] = -1
        running.start(member, generation=1)
    running.join(0, 1, 2, 3, generation=1)
    (quorum,) = running.published(QuorumEvent)
    assert (quorum.iteration, quorum.restarts) == (100, 1)


def test_no_member_is_released_before_all_have_completed(running: Bench) -> None:
    running.complete(0, 1, 2)
    assert running.sent(Completed) == []
    running.complete(3)
    assert {recipient.member for done in running.sent(Completed) for recipient in done.recipients} == set(members())
    assert len(running.published(CompletedEvent)) == 1


def test_a_loss_before_the_last_completion_restarts_all_members(running: Bench) -> None:
    running.complete(0, 1, 2)
    running.lose(3)
    assert {recipient.member for reset in running.sent(QuorumReset) for recipient in reset.recipients} == {
        "job/0",
        "job/1",
        "job/2",
    }
    running.join(0, 1, 2, 3)
    running.complete(0, 1, 2, 3, iteration=1)
    assert running.group.session.done


def test_a_late_completion_of_an_abandoned_iteration_gets_a_reset(running: Bench) -> None:
    running.lose(3)
    running.complete(0)
    (reset,) = running.sent(QuorumReset)
    assert "iteration 0" in reset.reason


def test_completion_is_sticky_and_later_deaths_restart_nothing(running: Bench) -> None:
    running.complete(0, 1, 2, 3)
    running.said.clear()
    running.lose(1, replaced=False)
    running.complete(0)
    assert running.published(FailureEvent) == []
    assert len(running.sent(Completed)) == 1


def test_the_loss_of_the_store_restarts_everybody_on_the_new_one(running: Bench) -> None:
    new = StoreAddress("127.0.0.1", 29502, "s1")
    running.do(running.group.failures.store_lost(running.now, StoreLost(0, "job", 0, new, running.now)))
    (failure,) = running.published(FailureEvent)
    assert failure.failure.cause.kind == "store"
    running.join(0, 1, 2, 3)
    assert {answer.store for answer in running.sent(QuorumAnswer)} == {new}


def test_a_repeated_join_does_not_restart_the_join_timeout(running: Bench) -> None:
    running.lose(2, replaced=False)
    running.join(0)
    running.now += 20.0
    running.join(0)
    running.now += 11.0
    running.do(running.group.tick(running.now))
    assert "0 expected" not in running.group.quorum.reason


def test_a_stuck_survivor_counts_as_a_consequence_and_its_replacement_is_awaited(running: Bench) -> None:
    running.lose(2)
    running.join(0, 3, 2)
    stuck = Cause(kind="stuck", text="blocked")
    report = MemberLost(0, "job", 0, "job/1", "job/1#0", stuck, -1.0, running.now, "wrapper", "job/1#1")
    running.do(running.group.failures.lost(running.now, report))
    assert running.sent(QuorumReset) == []
    running.incarnations["job/1"], running.last["job/1"] = "job/1#1", -1
    running.join(1)
    assert [failed.failure.member for failed in running.published(FailureEvent)] == ["job/2"]
    (quorum,) = running.published(QuorumEvent)
    assert [consequence.member for consequence in quorum.consequences] == ["job/1"]


# --- a lighthouse that is restarted ------------------------------------------------------------------------


def recall(iteration: int, *, completed: bool = False, node: str = "n0") -> LastQuorum:
    return LastQuorum(1, "job", 0, (1 << 32) + 9 + iteration, iteration, iteration, members(), completed, node)


def nothing_to_recall(node: str = "n0") -> LastQuorum:
    return LastQuorum(1, "job", 0, 0, -1, 0, [], False, node)


@pytest.fixture
def restarted() -> Bench:
    """A group of a later epoch that has the roster of a running job, and nothing else yet."""
    bench = Bench.__new__(Bench)
    bench.now, bench.request, bench.said = 50.0, 0, []
    bench.incarnations = {member: f"{member}#0" for member in members()}
    bench.last = dict.fromkeys(members(), 4)
    bench.group = Group("job", RANKS, EventLog("job", 2), 2 << 32, lambda node: bench.now)
    bench.group.set_roster(bench.now, msgspec.structs.replace(roster(0, base=4), running=True))
    return bench


def announce(bench: Bench, *ranks: int) -> None:
    for rank in ranks:
        member = f"job/{rank}"
        node = bench.group.membership.members[member].slot.node
        report = MemberStarted(0, "job", 0, member, bench.incarnations[member], node)
        bench.do(bench.group.started(bench.now, report))


def test_a_join_before_the_announcement_is_not_refused(restarted: Bench) -> None:
    restarted.join(0)
    assert restarted.said == []
    announce(restarted, 0, 1, 2, 3)
    restarted.join(0, 1, 2, 3)
    (event,) = restarted.published(QuorumEvent)
    assert event.iteration == 5
    assert event.quorum_id > 2 << 32


def test_a_completion_of_an_unknown_iteration_counts_only_after_recovery(restarted: Bench) -> None:
    announce(restarted, 0, 1, 2, 3)
    restarted.complete(0, 1, 2, 3, iteration=6)
    assert restarted.said == []
    restarted.do(restarted.group.recover(restarted.now, recall(6)))
    restarted.complete(0, 1, 2, iteration=6)
    assert not restarted.group.session.done
    restarted.complete(3, iteration=6)
    assert restarted.group.session.done


def test_a_recovered_completion_is_not_undone_by_a_later_loss(restarted: Bench) -> None:
    announce(restarted, 0, 1, 2, 3)
    restarted.do(restarted.group.recover(restarted.now, recall(6, completed=True)))
    restarted.lose(2)
    assert restarted.published(FailureEvent) == []
    restarted.complete(0, iteration=6)
    assert len(restarted.sent(Completed)) == 1


@pytest.mark.parametrize("announced_first", [False, True])
def test_a_loss_during_a_lighthouse_restart_is_published_once_in_the_right_iteration(
    restarted: Bench, announced_first: bool
) -> None:
    restarted.do(restarted.group.recover(restarted.now, recall(6)))
    lost = MemberLost(0, "job", 0, "job/2", "job/2#0", KILLED, -1.0, restarted.now, "canary", "job/2#1")
    restarted.incarnations["job/2"] = "job/2#1"
    if announced_first:
        announce(restarted, 0, 1, 2, 3)
    for _ in range(2):
        restarted.do(restarted.group.failures.lost(restarted.now, lost))
    (event,) = restarted.published(FailureEvent)
    assert (event.failure.iteration, event.epoch) == (6, 2)


def test_a_new_lighthouse_waits_a_heartbeat_timeout_for_members_of_a_running_job(restarted: Bench) -> None:
    announce(restarted, 0, 1, 2)
    restarted.do(restarted.group.recover(restarted.now, nothing_to_recall()))
    restarted.join(0, 1, 2)
    restarted.now += HEARTBEAT_TIMEOUT / 2
    restarted.do(restarted.group.tick(restarted.now))
    assert restarted.sent(QuorumAnswer) == []
    assert "waits for rank 3 on node n0" in restarted.group.quorum.reason


@pytest.fixture
def of_two_nodes(restarted: Bench) -> Bench:
    """Like ``restarted``; ranks 2 and 3 are on n1."""
    slots = [msgspec.structs.replace(slot, node=f"n{slot.rank // 2}") for slot in roster(0).slots]
    bench = restarted
    bench.group = Group("job", RANKS, EventLog("job", 2), 2 << 32, lambda node: bench.now)
    bench.group.set_roster(bench.now, msgspec.structs.replace(roster(0, base=4), running=True, slots=slots))
    return bench


def test_recovery_lasts_until_all_nodes_have_reported_their_last_quorum(of_two_nodes: Bench) -> None:
    """One node may have the answer that was lost on its way to the other."""
    group, now = of_two_nodes.group, of_two_nodes.now
    announce(of_two_nodes, 0, 1, 2, 3)
    of_two_nodes.join(3)
    of_two_nodes.do(group.recover(now, recall(5, node="n1")))
    assert group.recovering
    of_two_nodes.do(group.tick(now))
    assert "n0" in group.quorum.reason
    of_two_nodes.do(group.recover(now, recall(6, node="n0")))
    assert not group.recovering
    of_two_nodes.now += EVIDENCE_WINDOW
    of_two_nodes.do(group.tick(of_two_nodes.now))
    (event,) = of_two_nodes.published(FailureEvent)
    assert (event.failure.member, event.failure.iteration) == ("job/3", 6), "it joins, and the others are in 6"


def test_recovery_does_not_wait_forever_for_a_silent_node(of_two_nodes: Bench) -> None:
    of_two_nodes.do(of_two_nodes.group.recover(of_two_nodes.now, recall(5, node="n1")))
    of_two_nodes.now += HEARTBEAT_TIMEOUT
    assert of_two_nodes.group.waits
    of_two_nodes.do(of_two_nodes.group.tick(of_two_nodes.now))
    assert not of_two_nodes.group.recovering


def test_a_loss_that_is_heard_after_its_replacement_is_in_a_quorum_ends_no_iteration(restarted: Bench) -> None:
    announce(restarted, 0, 1, 3)
    restarted.incarnations["job/2"] = "job/2#1"
    announce(restarted, 2)
    restarted.do(restarted.group.recover(restarted.now, recall(6)))
    restarted.join(0, 1, 2, 3)
    assert [event.iteration for event in restarted.published(QuorumEvent)] == [7]
    lost = MemberLost(0, "job", 0, "job/2", "job/2#0", KILLED, -1.0, restarted.now, "canary", "job/2#1")
    restarted.do(restarted.group.failures.lost(restarted.now, lost))
    restarted.now += EVIDENCE_WINDOW
    restarted.do(restarted.group.tick(restarted.now))
    assert [event.failure.iteration for event in restarted.published(FailureEvent)] == [6], (
        "only the join was unexplained"
    )


def test_a_late_start_report_of_a_lost_process_does_not_revive_it(running: Bench) -> None:
    first = running.incarnations["job/2"]
    running.lose(2)
    running.do(running.group.started(running.now, MemberStarted(0, "job", 0, "job/2", first, "n0")))
    running.join(0, 1, 2, 3)
    assert len(running.published(QuorumEvent)) == 1


def test_a_restarted_lighthouse_completes_no_call_before_it_knows_who_takes_part(of_two_nodes: Bench) -> None:
    bench = of_two_nodes
    announce(bench, 2, 3)
    bench.complete(2, 3, iteration=bench.group.session.iteration)
    assert not bench.group.session.done
    for node in ("n0", "n1"):
        bench.do(bench.group.recover(bench.now, recall(5, node=node)))
    announce(bench, 0, 1)
    bench.complete(2, 3, iteration=5)
    assert not bench.group.session.done
    bench.complete(0, 1, iteration=5)
    assert bench.group.session.done


def test_a_replacement_that_joins_while_its_predecessor_s_loss_is_deferred_is_not_refused(of_two_nodes: Bench) -> None:
    bench = of_two_nodes
    bench.do(bench.group.recover(bench.now, recall(5, node="n0")))
    announce(bench, 0, 1)
    first, second = (
        MemberLost(0, "job", 0, "job/1", f"job/1#{n}", KILLED, -1.0, bench.now, "canary", f"job/1#{n + 1}")
        for n in (0, 1)
    )
    bench.group.defer(first)
    bench.incarnations["job/1"] = "job/1#1"
    bench.join(1)
    bench.group.defer(second)
    bench.incarnations["job/1"] = "job/1#2"
    announce(bench, 1)
    assert bench.sent(Refused) == []
    bench.do(bench.group.recover(bench.now, recall(5, node="n1")))
    assert [event.failure.incarnation for event in bench.published(FailureEvent)] == ["job/1#0", "job/1#1"]
    announce(bench, 2, 3)
    bench.last = dict.fromkeys(members(), 5)
    bench.join(0, 1, 2, 3)
    assert [event.iteration for event in bench.published(QuorumEvent)] == [6]


@pytest.mark.parametrize("named", ["", "ended by its agent"])
def test_a_process_announced_after_a_deferred_loss_gets_the_slot_whichever_replacement_was_named(
    of_two_nodes: Bench, named: str
) -> None:
    bench = of_two_nodes
    bench.do(bench.group.recover(bench.now, recall(5, node="n0")))
    announce(bench, 0, 1)
    bench.group.defer(MemberLost(0, "job", 0, "job/1", "job/1#0", KILLED, -1.0, bench.now, "placement", named))
    bench.incarnations["job/1"] = "job/1#1"
    announce(bench, 1)
    bench.do(bench.group.recover(bench.now, recall(5, node="n1")))
    announce(bench, 2, 3)
    assert [event.failure.incarnation for event in bench.published(FailureEvent)] == ["job/1#0"]
    bench.last = dict.fromkeys(members(), 5)
    bench.join(0, 1, 2, 3)
    assert [len(event.members) for event in bench.published(QuorumEvent)] == [WORLD]


def test_members_of_a_node_that_was_given_up_come_back_with_it(running: Bench) -> None:
    running.do(running.group.node_lost(running.now, "n0", MISSED_HEARTBEATS))
    assert len(running.published(FailureEvent)) == 4
    announce(running, 0, 1, 2, 3)
    running.join(0, 1, 2, 3)
    assert [event.iteration for event in running.published(QuorumEvent)] == [1]


def test_a_loss_after_recovery_uses_the_iteration_of_the_coordinator_if_that_is_newer(restarted: Bench) -> None:
    """A worker leaves at a failure of its iteration or of a later one."""
    announce(restarted, 0, 1, 2, 3)
    restarted.do(restarted.group.recover(restarted.now, recall(3)))
    restarted.lose(2)
    assert [event.failure.iteration for event in restarted.published(FailureEvent)] == [4]


def test_an_answer_that_was_lost_is_given_again(running: Bench) -> None:
    request = running.request
    running.request -= 1
    running.join(3)
    (answer,) = running.sent(QuorumAnswer)
    assert (answer.iteration, [(recipient.member, recipient.request) for recipient in answer.recipients]) == (
        0,
        [("job/3", request)],
    )
    running.request -= 2
    running.said.clear()
    member = "job/3"
    old = Join("job", RANKS, 0, member, running.incarnations[member], request - 1, -1, 0, 0, [])
    assert running.do(running.group.join(running.now, b"w3", old)) == []


def test_a_join_whose_fault_report_was_lost_is_a_fault(running: Bench) -> None:
    running.join(1)
    assert running.published(FailureEvent) == []
    running.now += EVIDENCE_WINDOW
    running.do(running.group.tick(running.now))
    (event,) = running.published(FailureEvent)
    assert (event.failure.member, event.failure.iteration) == ("job/1", 0)
    running.join(0, 2, 3)
    assert [quorum.iteration for quorum in running.published(QuorumEvent)] == [1]


@pytest.mark.parametrize("restarted_in_process", [False, True])
def test_the_first_joins_of_a_new_generation_are_no_faults(running: Bench, restarted_in_process: bool) -> None:
    """The earlier processes of these members were in the last iteration, the new ones were not."""
    if restarted_in_process:
        running.fault(1, OWN)
        running.join(0, 1, 2, 3)
    running.said.clear()
    running.do(running.group.set_roster(running.now, roster(1, base=running.last["job/0"])))
    for member in members():
        running.incarnations[member] = f"{member}#9"
        running.last[member] = -1
        running.start(member, generation=1)
    running.join(1, generation=1)
    running.now += EVIDENCE_WINDOW
    running.do(running.group.tick(running.now))
    running.join(0, 2, 3, generation=1)
    assert running.published(FailureEvent) == []
    (quorum,) = running.published(QuorumEvent)
    assert (quorum.iteration, quorum.ended_iteration) == (100, -1)


def test_an_answer_lost_with_the_lighthouse_that_gave_it_starts_a_new_iteration(restarted: Bench) -> None:
    announce(restarted, 0, 1, 2, 3)
    restarted.do(restarted.group.recover(restarted.now, recall(5)))
    restarted.join(2)
    restarted.now += EVIDENCE_WINDOW
    restarted.do(restarted.group.tick(restarted.now))
    (event,) = restarted.published(FailureEvent)
    assert event.failure.iteration == 5
    restarted.join(0, 1, 3)
    assert [quorum.iteration for quorum in restarted.published(QuorumEvent)] == [6]


def test_a_discarded_member_ends_without_an_incident_and_is_not_waited_for() -> None:
    bench = Bench()
    bench.join(0, 1, 2, 3)
    bench.complete(0, 1, 2)
    assert not bench.sent(Completed)
    report = MemberLost(0, "job", 0, "job/3", "job/3#0", Cause(kind="discarded", status=1), -1.0, bench.now, "exit")
    bench.do(bench.group.failures.lost(bench.now, report))
    assert bench.published(FailureEvent) == []
    told = [recipient.member for message in bench.sent(Completed) for recipient in message.recipients]
    assert sorted(told) == ["job/0", "job/1", "job/2"]


def test_a_discarded_member_is_not_expected_in_the_next_quorum() -> None:
    bench = Bench(min_members=3)
    bench.join(0, 1, 2, 3)
    report = MemberLost(0, "job", 0, "job/3", "job/3#0", Cause(kind="discarded", status=1), -1.0, bench.now, "exit")
    bench.do(bench.group.failures.lost(bench.now, report))
    bench.fault(1, OWN)
    bench.join(0, 1, 2)
    assert [place.member for place in bench.sent(QuorumAnswer)[-1].members] == ["job/0", "job/1", "job/2"]
    assert bench.group.session.iteration == 1


def test_a_second_wrapped_call_is_a_new_iteration_and_no_restart() -> None:
    bench = Bench()
    bench.join(0, 1, 2, 3)
    bench.complete(0, 1, 2, 3)
    bench.join(0, 1, 2, call=1)
    assert len(bench.sent(QuorumAnswer)) == 4, "it waits for the last one"
    bench.join(3, call=1)
    answer = bench.sent(QuorumAnswer)[-1]
    assert (answer.call, answer.iteration, answer.restarts) == (1, 1, 0)
    bench.fault(2, OWN, iteration=1)
    bench.join(0, 1, 2, 3, call=1)
    assert (bench.group.session.iteration, bench.group.session.restarts) == (2, 1)
    bench.complete(0, 1, 2, 3, iteration=2, call=1)
    assert {completed.call for completed in bench.sent(Completed)} == {0, 1}
    assert bench.group.session.done


def test_a_replacement_during_the_second_call_is_told_that_the_first_call_is_complete() -> None:
    bench = Bench()
    bench.join(0, 1, 2, 3)
    bench.complete(0, 1, 2, 3)
    bench.join(0, 1, 2, 3, call=1)
    bench.lose(1)
    bench.said.clear()
    bench.join(1)
    (completed,) = bench.sent(Completed)
    assert ([recipient.member for recipient in completed.recipients], completed.call) == (["job/1"], 0)
    bench.join(0, 2, 3, call=1)
    assert not bench.sent(QuorumAnswer), "it is on its way"
    bench.join(1, call=1)
    assert (bench.group.session.iteration, bench.group.session.restarts) == (2, 1)


def test_a_member_that_waits_to_complete_is_released_when_others_join_the_next_call() -> None:
    """The lighthouse that answered the others is another one, which knows nothing of the first call."""
    bench = Bench()
    bench.join(0, 1, 2, 3)
    bench.complete(3)
    bench.join(0, 1, 2, call=1)
    (completed,) = bench.sent(Completed)
    assert ([recipient.member for recipient in completed.recipients], completed.call) == (["job/3"], 0)


def test_a_quorum_waits_for_the_store_whose_host_was_lost() -> None:
    bench = Bench(min_members=1)
    slots = [msgspec.structs.replace(slot, node=f"n{slot.rank // 2}") for slot in roster(1).slots]
    spread = msgspec.structs.replace(roster(1, min_members=1), slots=slots, store_node="n0")
    bench.do(bench.group.set_roster(bench.now, spread))
    for member in members():
        bench.start(member, generation=1)
    bench.join(0, 1, 2, 3, generation=1)
    bench.do(bench.group.node_lost(bench.now, "n0", MISSED_HEARTBEATS))
    bench.join(2, 3, generation=1)
    assert len(bench.sent(QuorumAnswer)) == len(members())
    assert bench.group.quorum.reason == "waits for another TCPStore: node n0, which hosted it, is gone"
    moved = StoreAddress("10.0.0.2", 29502, "s1")
    bench.do(bench.group.failures.store_lost(bench.now, StoreLost(0, "job", 1, moved, bench.now, "n1")))
    answer = bench.sent(QuorumAnswer)[-1]
    assert (answer.iteration, answer.store) == (1, moved)
    assert [member.member for member in answer.members] == ["job/2", "job/3"]
    assert {event.failure.member for event in bench.published(FailureEvent)} == {"job/0", "job/1"}


def test_the_return_of_the_stores_host_ends_the_wait() -> None:
    bench = Bench(min_members=1)
    spread = msgspec.structs.replace(roster(1, min_members=1), store_node="n9")
    bench.do(bench.group.set_roster(bench.now, spread))
    for member in members():
        bench.start(member, generation=1)
    bench.do(bench.group.node_lost(bench.now, "n9", MISSED_HEARTBEATS))
    bench.join(0, 1, 2, 3, generation=1)
    assert bench.sent(QuorumAnswer) == []
    bench.do(bench.group.failures.node_returned(bench.now, "n9"))
    assert len(bench.sent(QuorumAnswer)) == len(members())


# --- places that change nodes ------------------------------------------------------------------------------


def placed(placement: int, **nodes: str) -> Roster:
    """Two ranks on n0, and on the nodes given (by rank, as r2) those; who is not named has no place."""
    base = roster(0, min_members=1)
    slots = [base.slots[0], base.slots[1]]
    for name, node in nodes.items():
        rank = int(name[1:])
        slots.append(Slot(f"job/{rank}", rank, rank % 2, node, rank // 2, placement))
    return msgspec.structs.replace(base, slots=slots, submission="s", placement=placement)


@pytest.fixture
def spread() -> Bench:
    return spread_out()


def spread_out(policy: Policy = "replace") -> Bench:
    """Ranks 0 and 1 on n0, 2 and 3 on n1; they run; then n1 is lost."""
    bench = Bench.__new__(Bench)
    bench.now, bench.said, bench.request = 100.0, [], 0
    bench.incarnations = {member: f"{member}#0" for member in members()}
    bench.last = dict.fromkeys(members(), -1)
    bench.group = Group("job", RANKS, EventLog("job", 1), 1 << 32, lambda node: bench.now)
    bench.do(bench.group.set_roster(bench.now, msgspec.structs.replace(placed(0, r2="n1", r3="n1"), policy=policy)))
    for member in members():
        bench.start(member)
    bench.join(0, 1, 2, 3)
    bench.do(bench.group.node_lost(bench.now, "n1", MISSED_HEARTBEATS))
    bench.said.clear()
    return bench


def newcomer(bench: Bench, *ranks: int) -> None:
    for rank in ranks:
        bench.incarnations[f"job/{rank}"] += "+"
        bench.last[f"job/{rank}"] = -1
        bench.start(f"job/{rank}")


def answered(bench: Bench) -> list[list[str]]:
    return [[member.member for member in event.members] for event in bench.published(QuorumEvent)]


def test_survivors_of_a_lost_node_wait_for_the_new_placement_of_its_ranks(spread: Bench) -> None:
    spread.join(0, 1)
    assert answered(spread) == []
    spread.do(spread.group.set_roster(spread.now, placed(1, r2="n2", r3="n2")))
    newcomer(spread, 2, 3)
    spread.join(2)
    assert answered(spread) == []
    spread.join(3)
    assert answered(spread) == [members()]
    assert [place.node for place in spread.published(QuorumEvent)[0].members] == ["n0", "n0", "n2", "n2"]


def test_survivors_continue_at_once_if_the_lost_ranks_get_no_new_node(spread: Bench) -> None:
    spread.join(0, 1)
    spread.do(spread.group.set_roster(spread.now, placed(1)))
    assert answered(spread) == [["job/0", "job/1"]]


def test_survivors_stop_waiting_for_a_silent_coordinator(spread: Bench) -> None:
    spread.join(0, 1)
    spread.now += PLACEMENT_WINDOW
    spread.do(spread.group.tick(spread.now))
    assert answered(spread) == [["job/0", "job/1"]]


def test_survivors_wait_for_moved_ranks_at_most_the_join_timeout(spread: Bench) -> None:
    spread.join(0, 1)
    spread.do(spread.group.set_roster(spread.now, placed(1, r2="n2", r3="n2")))
    spread.now += 29.0
    spread.do(spread.group.tick(spread.now))
    assert answered(spread) == []
    spread.now += 2.0
    spread.do(spread.group.tick(spread.now))
    assert answered(spread) == [["job/0", "job/1"]]


def test_ranks_that_join_a_running_session_cause_one_restart_for_all(spread: Bench) -> None:
    spread.join(0, 1)
    spread.do(spread.group.set_roster(spread.now, placed(1)))
    spread.do(spread.group.set_roster(spread.now, placed(2, r2="n3", r3="n3")))
    newcomer(spread, 2, 3)
    assert spread.published(FailureEvent) == []
    spread.join(2)
    assert spread.published(FailureEvent) == [], "the other one is on its way"
    spread.join(3)
    (event,) = spread.published(FailureEvent)
    assert (event.failure.cause.kind, event.failure.cause.text) == ("joined", "ranks 2, 3 joined")
    spread.join(0, 1)
    assert answered(spread) == [["job/0", "job/1"], members()]
    assert len(spread.published(FailureEvent)) == 1, "one restart for both"
    assert spread.group.session.iteration == 2


def test_a_joining_rank_waits_for_other_new_ranks_at_most_the_join_timeout(spread: Bench) -> None:
    spread.join(0, 1)
    spread.do(spread.group.set_roster(spread.now, placed(1)))
    spread.do(spread.group.set_roster(spread.now, placed(2, r2="n3", r3="n3")))
    newcomer(spread, 2)
    spread.join(2)
    spread.now += 29.0
    spread.do(spread.group.tick(spread.now))
    assert spread.published(FailureEvent) == []
    spread.now += 2.0
    spread.do(spread.group.tick(spread.now))
    assert len(spread.published(FailureEvent)) == 1


def test_a_job_may_grow_beyond_what_it_began_with(spread: Bench) -> None:
    spread.join(0, 1)
    spread.do(spread.group.set_roster(spread.now, placed(1)))
    spread.do(spread.group.set_roster(spread.now, placed(2, r4="n4")))
    spread.incarnations["job/4"], spread.last["job/4"] = "job/4#0", -1
    spread.start("job/4")
    spread.join(4)
    spread.join(0, 1)
    assert answered(spread)[-1] == ["job/0", "job/1", "job/4"]


def test_ranks_that_join_after_a_member_has_completed_cause_no_restart(spread: Bench) -> None:
    spread.join(0, 1)
    spread.do(spread.group.set_roster(spread.now, placed(1)))
    spread.complete(0, iteration=1)
    spread.do(spread.group.set_roster(spread.now, placed(2, r2="n3", r3="n3")))
    newcomer(spread, 2, 3)
    spread.join(2, 3)
    assert spread.published(FailureEvent) == []
    spread.complete(1, iteration=1)
    assert {recipient.member for completed in spread.sent(Completed) for recipient in completed.recipients} == set(
        members()
    )


def test_a_node_that_was_only_cut_off_gets_its_places_back_with_its_processes(spread: Bench) -> None:
    spread.join(0, 1)
    spread.do(spread.group.set_roster(spread.now, placed(1)))
    for rank in (2, 3):
        spread.start(f"job/{rank}")
    spread.do(spread.group.set_roster(spread.now, placed(2, r2="n1", r3="n1")))
    spread.last |= {"job/2": 0, "job/3": 0}
    spread.join(2, 3)
    spread.join(0, 1)
    assert answered(spread)[-1] == members()


@pytest.mark.parametrize("late", [False, True])
def test_under_min_healthy_a_lost_rank_may_return_only_before_the_next_quorum(late: bool) -> None:
    """Else who was lost last would decide whether it goes on with those who are back, or all are restarted."""
    spread = spread_out("min-healthy")
    if late:
        spread.join(0, 1)
    for rank in (2, 3):
        spread.start(f"job/{rank}")
    spread.join(2, 3)
    spread.fault(0, OWN, iteration=1)
    spread.join(0, 1)
    assert answered(spread) == ([["job/0", "job/1"]] * 2 if late else [members()])
    assert {refused.code for refused in spread.sent(Refused)} == ({"STALE_GENERATION"} if late else set())


def test_processes_of_a_node_that_lost_its_places_to_another_are_refused(spread: Bench) -> None:
    spread.do(spread.group.set_roster(spread.now, placed(1, r2="n2", r3="n2")))
    spread.join(0, 1)
    before = MemberStarted(0, "job", 0, "job/2", "job/2#0", "n1")
    spread.do(spread.group.started(spread.now, before))
    spread.join(2)
    (refused,) = spread.sent(Refused)
    assert (refused.code, refused.member) == ("STALE_GENERATION", "job/2")
    newcomer(spread, 2, 3)
    spread.join(2, 3)
    assert answered(spread) == [members()]


def test_a_repeated_roster_changes_nothing(spread: Bench) -> None:
    moved = placed(1, r2="n2", r3="n2")
    spread.do(spread.group.set_roster(spread.now, moved))
    newcomer(spread, 2, 3)
    spread.join(0, 1, 2, 3)
    assert spread.do(spread.group.set_roster(spread.now, moved)) == []
    assert spread.do(spread.group.set_roster(spread.now, placed(0, r2="n1", r3="n1"))) == []
    assert len(answered(spread)) == 1


def test_a_node_is_lost_with_the_ranks_that_it_has_now(spread: Bench) -> None:
    spread.do(spread.group.set_roster(spread.now, placed(1, r2="n2", r3="n2")))
    newcomer(spread, 2, 3)
    spread.join(0, 1, 2, 3)
    spread.said.clear()
    spread.do(spread.group.node_lost(spread.now, "n1", MISSED_HEARTBEATS))
    assert spread.published(FailureEvent) == []
    spread.do(spread.group.node_lost(spread.now, "n2", MISSED_HEARTBEATS))
    assert [event.failure.member for event in spread.published(FailureEvent)] == ["job/2", "job/3"]


def test_the_loss_of_a_rank_that_has_not_entered_yet_interrupts_no_iteration(spread: Bench) -> None:
    spread.join(0, 1)
    spread.do(spread.group.set_roster(spread.now, placed(1)))
    spread.do(spread.group.set_roster(spread.now, placed(2, r2="n3", r3="n3")))
    newcomer(spread, 2, 3)
    spread.join(2)
    spread.lose(3, replaced=False)
    lost, joined = spread.published(FailureEvent)
    assert (lost.failure.kind, lost.failure.iteration) == ("lost", -1)
    assert joined.failure.cause.kind == "joined", "nobody else is on the way"


@pytest.mark.parametrize("last_of_all", [False, True])
def test_a_new_lighthouse_interrupts_ranks_that_missed_an_iteration_while_cut_off(
    spread: Bench, last_of_all: bool
) -> None:
    """It may wait for them in a collective that they have left; its own lighthouse would have told it."""
    spread.group = Group("job", RANKS, EventLog("job", 2), 2 << 32, lambda node: spread.now)
    again = msgspec.structs.replace(placed(0, r2="n1", r3="n1"), running=True)
    spread.do(spread.group.set_roster(spread.now, again))
    everybody, two = members(), members()[:2]
    of_n1 = LastQuorum(0, "job", 0, 5, 0, 0, everybody, False, "n1")
    of_n0 = LastQuorum(0, "job", 0, 6, 1, 1, two, False, "n0")
    # Each node says what it was in, and then who lives there.
    for last, ranks in ((of_n1, (2, 3)), (of_n0, (0, 1)))[:: -1 if last_of_all else 1]:
        spread.do(spread.group.recover(spread.now, last))
        for rank in ranks:
            spread.start(f"job/{rank}")
    (event,) = spread.published(FailureEvent)
    assert (event.failure.member, event.failure.iteration) == ("job/2", 0)
    assert event.failure.cause.text == "node n1 was unreachable when iteration 1 began"
    spread.join(2, 3)
    assert [published.failure.cause.kind for published in spread.published(FailureEvent)] == ["stuck", "joined"]


def test_a_new_process_on_a_node_that_was_cut_off_is_not_reported_as_stuck(spread: Bench) -> None:
    spread.group = Group("job", RANKS, EventLog("job", 2), 2 << 32, lambda node: spread.now)
    again = msgspec.structs.replace(placed(0, r2="n1", r3="n1"), running=True)
    spread.do(spread.group.set_roster(spread.now, again))
    spread.do(spread.group.recover(spread.now, LastQuorum(0, "job", 0, 5, 0, 0, members(), False, "n1")))
    spread.do(spread.group.recover(spread.now, LastQuorum(0, "job", 0, 6, 1, 1, members()[:2], False, "n0")))
    for rank in (0, 1):
        spread.start(f"job/{rank}")
    spread.now += 6.0
    spread.start("job/2")
    assert spread.published(FailureEvent) == []


def test_survivors_wait_for_the_placement_of_ranks_whose_node_drains_too(spread: Bench) -> None:
    spread.do(spread.group.set_roster(spread.now, placed(1, r2="n2", r3="n2")))
    newcomer(spread, 2, 3)
    spread.join(0, 1, 2, 3)
    drains = Cause(kind="node", text="node n2 drains: spot")
    for rank in (2, 3):
        gone = spread.incarnations[f"job/{rank}"]
        report = MemberLost(0, "job", 0, f"job/{rank}", gone, drains, -1.0, spread.now, "exit", "", "n2")
        spread.do(spread.group.failures.lost(spread.now, report))
    spread.join(0, 1)
    assert len(answered(spread)) == 1, "nobody knows yet whether they get other places"
    spread.do(spread.group.set_roster(spread.now, placed(2)))
    assert answered(spread)[-1] == ["job/0", "job/1"]


@pytest.mark.parametrize("store_moves", [True, False])
@pytest.mark.parametrize("is_reported", [True, False])
def test_a_quorum_waits_a_while_for_the_store_of_a_drained_node(
    spread: Bench, is_reported: bool, store_moves: bool
) -> None:
    old, new = StoreAddress("n2", 29502, "s1"), StoreAddress("n0", 29502, "s2")
    spread.do(spread.group.set_roster(spread.now, placed(1, r2="n2")))
    spread.do(spread.group.failures.store_lost(spread.now, StoreLost(0, "job", 0, old, spread.now, "n2")))
    newcomer(spread, 2)
    spread.join(0, 1, 2)
    spread.said.clear()
    if is_reported:
        drained = MemberLost(0, "job", 0, "job/2", "job/2#0+", Cause(kind="node"), -1.0, spread.now, "exit status")
        spread.do(spread.group.failures.lost(spread.now, drained))
    spread.do(spread.group.set_roster(spread.now, placed(2, r2="n3")))
    spread.now += STORE_WINDOW
    newcomer(spread, 2)
    spread.join(0, 1, 2)
    assert answered(spread) == []
    if store_moves:
        spread.do(spread.group.failures.store_lost(spread.now, StoreLost(0, "job", 0, new, spread.now, "n0")))
    else:
        spread.now += STORE_WINDOW
        spread.do(spread.group.tick(spread.now))
    assert {answer.store for answer in spread.sent(QuorumAnswer)} == {new if store_moves else old}
    (event,) = spread.published(FailureEvent)
    assert (event.failure.node, is_planned(event.failure)) == ("n2", True)


def test_a_join_is_refused_once_its_slot_has_moved_to_another_node(spread: Bench) -> None:
    spread.do(spread.group.set_roster(spread.now, placed(1, r2="n2", r3="n2")))
    newcomer(spread, 2, 3)
    spread.join(0, 1, 2, 3)
    spread.fault(0, OWN, iteration=1)
    spread.join(3)
    spread.do(spread.group.set_roster(spread.now, placed(2, r2="n3", r3="n3")))
    (refused,) = spread.sent(Refused)
    assert (refused.member, refused.incarnation) == ("job/3", "job/3#0+")
    newcomer(spread, 2, 3)
    spread.join(0, 1, 2, 3)
    assert answered(spread)[-1] == members()


def test_the_loss_of_a_node_is_published_even_after_the_completion(spread: Bench) -> None:
    """Another call may follow, and somebody has to take its places for that."""
    spread.join(0, 1)
    spread.do(spread.group.set_roster(spread.now, placed(1)))
    spread.complete(0, 1, iteration=1)
    spread.said.clear()
    spread.do(spread.group.node_lost(spread.now, "n0", MISSED_HEARTBEATS))
    assert {event.failure.iteration for event in spread.published(FailureEvent)} == {-1}


def test_a_new_generation_waits_for_its_whole_roster_regardless_of_the_last_quorum(spread: Bench) -> None:
    spread.join(0, 1)
    spread.do(spread.group.set_roster(spread.now, placed(1)))
    assert answered(spread) == [["job/0", "job/1"]]
    next_generation = msgspec.structs.replace(placed(0, r2="n1", r3="n1"), generation=1)
    spread.do(spread.group.set_roster(spread.now, next_generation))
    for member in members():
        spread.incarnations[member] += "+"
        spread.last[member] = -1
        spread.start(member, generation=1)
    spread.join(0, 1, generation=1)
    assert len(answered(spread)) == 1
    spread.join(2, 3, generation=1)
    assert answered(spread)[-1] == members()
    ids = [event.quorum_id for event in spread.published(QuorumEvent)]
    assert ids == sorted(set(ids))


def test_a_lost_node_that_is_back_brings_the_replacement_of_its_worker(spread: Bench) -> None:
    spread.lose(2)
    assert spread.group.membership.living == {"job/0", "job/1", "job/2"}
    assert spread.group.membership.members["job/2"].incarnation == "job/2#1"
    assert spread.published(FailureEvent) == [], "the loss was published with that of the node"
