"""Replica groups in the lighthouse: membership, the evidence for a loss, and when a quorum forms."""

from __future__ import annotations

from typing import Any

from seamark._protocol.messages import (
    Acknowledged,
    BeatAnswer,
    Cause,
    FailureEvent,
    Message,
    QuorumReset,
    RecoveredEvent,
    Refused,
    Replica,
    ReplicaBeat,
    ReplicaJoin,
    ReplicaLeave,
    ReplicaQuorum,
    ReplicaWithdraw,
)
from seamarkd.common.effects import Effect, ProbeMember, Publish, Send, Wake
from seamarkd.lighthouse.events import EventLog
from seamarkd.lighthouse.replica_members import PUSH_AGAIN, SURELY_ALIVE
from seamarkd.lighthouse.replicas import PROBE_AFTER, ReplicaGroup, ReplicaOptions

TIMEOUT = 5.0


class Bench:
    """A group, a clock, and what was said last."""

    def __init__(self, *, settles_at: float = 0.0, epoch: int = 1) -> None:
        self.now = 0.0
        self.group = ReplicaGroup("job", EventLog("job", epoch), epoch << 32, settles_at, ReplicaOptions())
        self.said: list[Effect] = []
        self.requests: dict[str, int] = {}
        self.last: ReplicaQuorum | None = None

    def beat(self, *names: str, incarnation: str = "", **fields: int) -> None:
        self.said = []
        for name in names:
            who = incarnation or f"{name}-1"
            beat = ReplicaBeat("job", name, who, f"tcp://{who}:1", 1, fields.pop("step", 0), **fields)
            self.said += self.group.beat(self.now, who.encode(), beat)

    def join(self, name: str, *, incarnation: str = "", last: ReplicaQuorum | None = None, **fields: Any) -> None:
        who = incarnation or f"{name}-1"
        last = last or self.last
        number = self.requests[who] = self.requests.get(who, 0) + 1
        failures = fields.pop("commit_failures", 0)
        shrink = fields.pop("shrink_only", False)
        step = fields.pop("step", 0)
        request = ReplicaJoin(
            "job",
            number,
            Replica(name, who, f"tcp://{who}:1", "", step, 1, shrink, failures),
            last.quorum_id if last else 0,
            [participant.replica_id for participant in last.participants] if last else [],
            **fields,
        )
        self.said = self.group.join(self.now, who.encode(), request)

    def tick(self, now: float) -> None:
        self.now = now
        self.said = self.group.tick(now)

    def sent[T: Message](self, kind: type[T]) -> list[T]:
        return [effect.message for effect in self.said if isinstance(effect, Send) and isinstance(effect.message, kind)]

    def published[T: Message](self, kind: type[T]) -> list[T]:
        return [
            effect.message for effect in self.said if isinstance(effect, Publish) and isinstance(effect.message, kind)
        ]

    def probes(self) -> list[str]:
        return [effect.incarnation for effect in self.said if isinstance(effect, ProbeMember)]

    def quorum(self, *names: str) -> ReplicaQuorum:
        """All of these join; the answer."""
        self.beat(*names)
        for name in names:
            self.join(name)
        answer = self.last = self.sent(ReplicaQuorum)[0]
        assert members(answer) == list(names)
        return answer


def members(answer: ReplicaQuorum) -> list[str]:
    return [participant.replica_id for participant in answer.participants]


def test_a_quorum_forms_when_the_last_replica_with_heartbeats_joins() -> None:
    bench = Bench()
    bench.beat("a", "b")
    assert len(bench.sent(BeatAnswer)) == 2
    bench.join("a")
    assert bench.sent(ReplicaQuorum) == []
    bench.join("b")
    assert [members(answer) for answer in bench.sent(ReplicaQuorum)] == [["a", "b"]] * 2


def test_a_heartbeat_timeout_is_published_once_and_pushed_to_the_other_replicas() -> None:
    bench = Bench()
    bench.beat("a", "b")
    bench.now = TIMEOUT
    bench.beat("a")
    bench.join("a")
    bench.tick(TIMEOUT + 0.01)
    (lost,) = bench.published(FailureEvent)
    assert (lost.failure.member, lost.failure.cause.kind) == ("b", "heartbeat")
    assert bench.sent(FailureEvent) == [lost], "straight to a, which may hang in a collective with it"
    assert len(bench.sent(QuorumReset)) == 1
    bench.tick(TIMEOUT + 2.0)
    assert bench.published(FailureEvent) == []
    bench.beat("b")
    assert [event.member for event in bench.published(RecoveredEvent)] == ["b"]
    assert bench.group.status(bench.now).failures == []


def test_a_returning_replica_is_sent_the_failures_it_missed_until_it_confirms_them() -> None:
    """Cut off and declared lost, it waits in a collective with another that is lost as well."""
    bench = Bench()
    answer = bench.quorum("a", "b")
    bench.tick(10.0)
    lost = {event.failure.member: event.sequence for event in bench.published(FailureEvent)}
    assert lost.keys() == {"a", "b"}
    for seen in (0, 0, lost["a"], lost["b"]):
        bench.beat("b", seen=seen)
        told = {event.failure.member for event in bench.sent(FailureEvent)}
        assert {member for member, sequence in lost.items() if sequence > seen} <= told
        bench.beat("b", seen=seen)
        assert bench.sent(FailureEvent) == [], "who is slow to read is not sent the more for it"
        bench.now += PUSH_AGAIN
    assert told == set()
    bench.beat("a", incarnation="a-2")
    bench.join("a", incarnation="a-2")
    bench.join("b", last=answer)
    assert len(bench.sent(ReplicaQuorum)) == 2
    bench.beat("b")
    assert bench.sent(FailureEvent) == [], "what failed before a quorum is not in it"


def test_a_replica_that_missed_its_quorum_at_a_lighthouse_restart_is_reported_to_the_others() -> None:
    """The others have it, and wait in the collective for one that asks the new lighthouse."""
    before = Bench().quorum("a", "b", "c")
    bench = Bench(epoch=2, settles_at=5.0)
    bench.join("c", last=before)
    bench.beat("a", step=0)
    (event,) = bench.sent(FailureEvent)
    assert (event.failure.kind, event.failure.member) == ("faulted", "c")
    bench.beat("a", step=0, waiting=7)
    assert bench.sent(FailureEvent) == [], "it waits, too"


def test_a_replica_that_joins_for_the_next_step_is_not_reported_as_faulted() -> None:
    before = Bench().quorum("a", "b", "c")
    bench = Bench(epoch=2, settles_at=5.0)
    bench.join("c", last=before, step=1)
    bench.beat("a", step=0)
    assert bench.sent(FailureEvent) == []


def test_a_replica_that_does_not_join_is_probed_and_lost_if_the_connection_is_refused() -> None:
    bench = Bench()
    bench.quorum("a", "b")
    bench.join("a")
    assert Wake(PROBE_AFTER) in bench.said
    assert bench.probes() == []
    bench.tick(PROBE_AFTER)
    assert bench.probes() == ["b-1"]
    for result in ("accepted", "silent"):
        assert bench.group.probed(bench.now, "b", "b-1", result) == []
    assert bench.group.probed(bench.now, "b", "b-0", "refused") == [], "of another process"
    bench.said = bench.group.probed(bench.now, "b", "b-1", "refused")
    assert [event.failure.cause.kind for event in bench.published(FailureEvent)] == ["gone"]
    assert len(bench.sent(QuorumReset)) == 1
    bench.join("a")
    assert members(bench.sent(ReplicaQuorum)[0]) == ["a"]


def test_a_failed_commit_triggers_probes_at_once() -> None:
    bench = Bench()
    bench.quorum("a", "b", "c")
    bench.join("a", commit_failures=1)
    assert bench.probes() == ["b-1", "c-1"]


def test_an_agent_s_report_ends_the_replica_of_that_process() -> None:
    bench = Bench()
    bench.quorum("a", "b")
    assert bench.group.process_lost(bench.now, "x", Cause(kind="signal", text="killed"), "canary") == []
    bench.said = bench.group.process_lost(bench.now, "b-1", Cause(kind="signal", text="killed"), "canary")
    assert [event.failure.detector for event in bench.published(FailureEvent)] == ["canary"]


def test_an_agent_s_report_ends_every_manager_of_that_process() -> None:
    bench = Bench()
    for name, incarnation in (("a", "w#1"), ("b", "w#2"), ("c", "w2#1")):
        bench.beat(name, incarnation=incarnation)
    bench.said = bench.group.process_lost(bench.now, "w", Cause(kind="signal", text="killed"), "canary")
    assert [event.failure.incarnation for event in bench.published(FailureEvent)] == ["w#1", "w#2"]
    bench.beat("a", incarnation="w#1")
    assert list(bench.group.members.living) == ["c"], "a late beat is no sign of life"


def test_a_replica_that_has_left_is_refused_when_it_joins() -> None:
    bench = Bench()
    bench.beat("a")
    bench.group.leave(bench.now, b"a-1", ReplicaLeave("job", 7, "a", "a-1", "done"))
    bench.join("a")
    (refusal,) = bench.sent(Refused)
    assert (refusal.code, refusal.request) == ("STALE_GENERATION", 1)
    assert "create a new Manager" in refusal.reason


def test_leaving_is_acknowledged_however_often_it_is_said() -> None:
    bench = Bench()
    bench.beat("a", "b")
    for published in (1, 0):
        bench.said = bench.group.leave(bench.now, b"b-1", ReplicaLeave("job", 7, "b", "b-1", "done"))
        assert bench.sent(Acknowledged) == [Acknowledged(7)]
        assert len(bench.published(FailureEvent)) == published


def test_a_second_process_with_the_same_name_is_refused_until_the_first_has_died() -> None:
    bench = Bench()
    bench.beat("a")
    bench.join("a", incarnation="a-2")
    assert bench.probes() == ["a-1"], "does the first one live?"
    bench.group.probed(bench.now, "a", "a-1", "accepted")
    bench.join("a", incarnation="a-2")
    assert bench.sent(Refused) == [], "a dying process accepts connections, too"
    bench.now = SURELY_ALIVE + 0.1
    bench.beat("a")
    bench.join("a", incarnation="a-2")
    (refusal,) = bench.sent(Refused)
    assert (refusal.code, refusal.request) == ("NAME_TAKEN", 3)
    bench.now = 4.0 + TIMEOUT
    bench.beat("a")
    bench.join("a", incarnation="a-2")
    bench.said = bench.group.probed(bench.now, "a", "a-1", "refused")
    assert [event.failure.incarnation for event in bench.published(FailureEvent)] == ["a-1"]
    assert members(bench.sent(ReplicaQuorum)[0]) == ["a"], "its request was kept meanwhile"


def test_a_restarted_process_gives_the_quorum_a_new_id() -> None:
    bench = Bench()
    first = bench.quorum("a", "b")
    second = bench.quorum("a", "b")
    assert second.quorum_id == first.quorum_id
    bench.group.process_lost(bench.now, "b-1", Cause(kind="signal"), "canary")
    bench.beat("b", incarnation="b-2")
    bench.join("a")
    bench.join("b", incarnation="b-2")
    assert bench.sent(ReplicaQuorum)[0].quorum_id > second.quorum_id


def test_the_same_request_gets_the_same_answer_and_an_older_one_none() -> None:
    bench = Bench()
    bench.beat("a")
    bench.join("a")
    first = bench.sent(ReplicaQuorum)[0]
    bench.requests["a-1"] -= 1
    bench.join("a")
    assert bench.sent(ReplicaQuorum)[0].quorum_id == first.quorum_id
    bench.requests["a-1"] -= 2
    bench.join("a")
    assert bench.sent(ReplicaQuorum) == []


def test_a_withdrawn_join_no_longer_counts() -> None:
    bench = Bench()
    bench.beat("a", "b")
    bench.join("a")
    bench.group.withdraw(bench.now, b"a", ReplicaWithdraw("job", "a", "a-0", 9))
    assert bench.group.status(0.0).members[0].joined, "of another process"
    bench.said = bench.group.withdraw(bench.now, b"a", ReplicaWithdraw("job", "a", "a-1", 1))
    assert [answer.request for answer in bench.sent(Acknowledged)] == [1]
    assert not bench.group.status(0.0).members[0].joined


def test_a_quorum_forms_as_soon_as_the_target_size_is_reached() -> None:
    bench = Bench()
    bench.beat("a", "b", "c")
    bench.join("a", target_members=2)
    bench.join("b", target_members=2)
    assert members(bench.sent(ReplicaQuorum)[0]) == ["a", "b"]


def test_a_quorum_waits_for_its_target_size_until_the_join_timeout() -> None:
    bench = Bench()
    bench.beat("a")
    bench.join("a", target_members=2, join_timeout=3.0)
    bench.tick(2.9)
    assert bench.sent(ReplicaQuorum) == []
    assert "waits for 1 more to make the 2" in bench.group.status(bench.now).reason
    bench.tick(3.0)
    assert members(bench.sent(ReplicaQuorum)[0]) == ["a"]


def test_replicas_with_different_minimums_are_refused() -> None:
    bench = Bench()
    bench.beat("a", "b")
    bench.join("a", min_members=2)
    bench.join("b", min_members=1)
    (refusal,) = bench.sent(Refused)
    assert "min_members=1" in refusal.reason


def test_a_shrunk_quorum_is_not_below_the_minimum() -> None:
    bench = Bench()
    bench.quorum("a", "b")
    bench.group.process_lost(bench.now, "b-1", Cause(kind="signal"), "canary")
    bench.beat("c")
    bench.join("c", min_members=2)
    bench.join("a", min_members=2, shrink_only=True)
    assert bench.sent(ReplicaQuorum) == []
    assert "shrink_only" in bench.group.status(bench.now).reason


def test_the_first_quorum_is_answered_even_if_it_may_only_shrink() -> None:
    bench = Bench()
    bench.beat("a")
    bench.join("a", shrink_only=True)
    assert [members(answer) for answer in bench.sent(ReplicaQuorum)] == [["a"]]


def test_members_that_raise_the_minimum_wait_for_another_one() -> None:
    bench = Bench()
    bench.quorum("a")
    bench.join("a", min_members=2)
    assert bench.sent(ReplicaQuorum) == []
    assert "need min_replicas 2" in bench.group.status(bench.now).reason
    bench.beat("b")
    bench.join("b", min_members=2)
    assert [members(answer) for answer in bench.sent(ReplicaQuorum)] == [["a", "b"]] * 2


def test_a_lighthouse_started_anew_waits_for_the_members_of_the_last_quorum() -> None:
    last = Bench().quorum("a", "b")
    bench = Bench(settles_at=TIMEOUT, epoch=2)
    bench.beat("c")
    bench.join("c")
    assert bench.sent(ReplicaQuorum) == []
    assert "just started" in bench.group.status(bench.now).reason
    bench.beat("a")
    bench.join("a", last=last)
    assert not bench.group.status(bench.now).settled
    bench.beat("b")
    bench.join("b", last=last)
    (answer, *_) = bench.sent(ReplicaQuorum)
    assert members(answer) == ["a", "b", "c"]
    assert answer.quorum_id > last.quorum_id


def test_an_empty_group_is_forgotten_an_hour_after_its_last_failure() -> None:
    bench = Bench()
    bench.beat("a")
    assert not bench.group.empty
    bench.group.leave(0.0, b"a-1", ReplicaLeave("job", 1, "a", "a-1", "done"))
    bench.tick(10.0)
    assert not bench.group.empty, "a failure is shown for an hour"
    bench.tick(3_700.0)
    assert bench.group.empty


def test_a_group_that_sets_no_join_timeout_follows_one_that_does_but_two_values_are_refused() -> None:
    bench = Bench()
    bench.beat("a", "b", "c", "d", "late")
    bench.join("a")
    bench.join("b", join_timeout=1.0)
    assert bench.sent(Refused) == []
    bench.join("c", join_timeout=2.0)
    assert len(bench.sent(Refused)) == 1
    bench.join("d")
    bench.tick(0.9)
    assert bench.sent(ReplicaQuorum) == []
    bench.tick(1.0)
    assert [replica.replica_id for replica in bench.sent(ReplicaQuorum)[0].participants] == ["a", "b", "d"]


def test_half_of_the_groups_learn_whom_they_wait_for_until_those_end() -> None:
    bench = Bench()
    bench.beat("a", "b", "c", "d")
    for name in "ab":
        bench.join(name, join_timeout=1.0)
    bench.tick(2.0)
    assert bench.sent(ReplicaQuorum) == []
    reason = bench.group.status(bench.now).reason
    assert reason.startswith("the quorum waits for c, d: ")
    assert "needs 3 of the 4 live replica groups" in reason
    for name in "ab":
        bench.said = bench.group.withdraw(bench.now, b"", ReplicaWithdraw("job", name, f"{name}-1", 1))
        assert [answer.note for answer in bench.sent(Acknowledged)] == [reason], "not for one that has given up"
    bench.group.process_lost(bench.now, "d-1", Cause(kind="gone", text=""), "agent")
    for name in "ab":
        bench.join(name, join_timeout=1.0)
    bench.tick(3.5)
    assert members(bench.sent(ReplicaQuorum)[0]) == ["a", "b"]
