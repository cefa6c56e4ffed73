"""The agent of one monitored process, which works without a coordinator."""

from __future__ import annotations

import msgspec

from seamark._protocol.messages import (
    AbortJob,
    Acknowledged,
    JobAborted,
    Join,
    LastQuorum,
    MemberLost,
    MemberStarted,
    Message,
    Refused,
    Roster,
)
from seamarkd.agent.rules.effects import Effect, StartWorker, StopJobHere, TellWorkers, ToLighthouse
from seamarkd.agent.rules.lone_agent import Launch, LoneAgent
from seamarkd.agent.rules.state import Job

LAUNCH = Launch("job", 1, 4, 0, "127.0.0.1", 29500, 29502, 100.0, "first")


def agent(*, store_ready: bool = True, again: bool = False) -> LoneAgent:
    lone = LoneAgent(LAUNCH, store_ready=store_ready, again=again)
    lone.begin(0.0)
    return lone


def told(effects: list[Effect]) -> list[Message]:
    return [effect.message for effect in effects if isinstance(effect, ToLighthouse)]


def join(incarnation: str = "first") -> Join:
    return Join("job", "ranks", 0, "job/1", incarnation, 1, -1, 0, 0, [], 0)


def test_every_rank_sends_the_same_roster_before_anything_else() -> None:
    roster, last, started = told(agent().registered(0.0))
    assert isinstance(roster, Roster)
    assert [type(last), type(started)] == [LastQuorum, MemberStarted]
    assert [slot.member for slot in roster.slots] == [f"job/{rank}" for rank in range(4)]
    other = LoneAgent(Launch(**{**_fields(LAUNCH), "rank": 3}), store_ready=True, again=False)
    other.begin(0.0)
    theirs = told(other.registered(0.0))[0]
    assert isinstance(theirs, Roster)
    assert theirs.slots == roster.slots


def _fields(launch: Launch) -> dict[str, object]:
    return {name: getattr(launch, name) for name in launch.__struct_fields__}


def test_a_later_lighthouse_hears_that_the_job_runs_already() -> None:
    lone = agent()
    running = [
        message.running for _ in range(2) for message in told(lone.registered(0.0)) if isinstance(message, Roster)
    ]
    assert running == [False, True]
    (first,) = (message for message in told(agent(again=True).registered(0.0)) if isinstance(message, Roster))
    assert first.running


def test_no_report_is_pending_once_all_are_acknowledged() -> None:
    lone = agent()
    messages = told(lone.registered(0.0))
    assert not lone.all_acknowledged
    for message in messages:
        lone.from_lighthouse(0.0, Acknowledged(message.request))  # type: ignore[attr-defined]
    assert lone.all_acknowledged


def test_a_death_report_names_the_replacement_unless_no_restart_follows() -> None:
    lone = agent()
    effects = lone.workers.dying(1.0, "job", "first", "canary", 1.0)
    (loss,) = told(effects)
    assert isinstance(loss, MemberLost)
    after = lone.from_lighthouse(1.0, Acknowledged(loss.request))
    assert [effect.incarnation for effect in after if isinstance(effect, StartWorker)] == [loss.replacement]
    lone.ended(1.1, "first", -9, 1.1, discarded=False)
    lone.no_restart()
    (loss,) = told(lone.ended(2.0, loss.replacement, 1, 2.0, discarded=False))
    assert isinstance(loss, MemberLost)
    assert loss.replacement == ""


def test_the_announced_replacement_is_reported_lost_when_the_monitor_ends() -> None:
    lone = agent()
    (loss,) = told(lone.workers.dying(1.0, "job", "first", "canary", 1.0))
    assert isinstance(loss, MemberLost)
    (never,) = told(lone.monitor_ended(1.1))
    assert isinstance(never, MemberLost)
    assert (never.incarnation, never.replacement) == (loss.replacement, "")


def test_a_process_that_was_not_announced_as_a_replacement_is_reported_once() -> None:
    lone = agent()
    (started,) = told(lone.restarted(0.0, "unheard-of"))
    assert isinstance(started, MemberStarted)
    assert started.incarnation == "unheard-of"
    assert lone.restarted(0.0, "unheard-of") == []


def test_a_join_waits_for_the_store() -> None:
    lone = agent(store_ready=False)
    assert told(lone.from_worker(0.0, "first", join())) == []
    assert told(lone.store_serves()) == [join()]
    assert told(lone.store_serves()) == []
    assert told(lone.from_worker(0.0, "first", join())) == [join()]


def test_an_abort_request_is_forwarded_to_the_lighthouse() -> None:
    request = AbortJob("job", "job/1", "first", "enough")
    assert told(agent().from_worker(0.0, "first", request)) == [request]


def test_an_aborted_job_is_stopped_once_and_a_repeated_abort_is_only_forwarded() -> None:
    lone = agent()
    lone.from_worker(0.0, "first", join())
    aborted = JobAborted("job", "job/3: enough")
    effects = lone.from_lighthouse(0.0, aborted)
    assert TellWorkers("job", aborted) in effects
    assert any(isinstance(effect, StopJobHere) for effect in effects)
    assert lone.from_lighthouse(0.1, aborted) == [TellWorkers("job", aborted)]
    assert lone.stopping


def test_a_restarted_agent_learns_from_the_progress_page_that_its_worker_is_wrapped() -> None:
    lone = agent(again=True)
    assert lone.node.listening("job") == []
    lone.wrapped("job", "first")
    assert lone.node.listening("job") == ["first"]


def test_a_name_that_was_used_is_refused_with_the_lighthouse_s_sentence() -> None:
    lone = agent()
    lone.from_lighthouse(0.0, Refused(1, "UNKNOWN_JOB", "no such job", "job"))
    assert not lone.refused
    lone.from_lighthouse(0.0, Refused(1, "NAME_TAKEN", "it has ended", "job"))
    assert lone.refused == "it has ended"


def test_a_restarted_agent_keeps_the_last_quorum_and_names_the_same_replacement() -> None:
    before = agent()
    before.from_worker(0.0, "first", join())
    job = msgspec.json.decode(msgspec.json.encode(before.node.jobs["job"]), type=Job)
    job.quorum = LastQuorum(0, "job", 0, 7, 3, 2, ["job/1"], False, "job/1")
    (first,) = told(before.workers.dying(1.0, "job", "first", "canary", 1.0))
    after = LoneAgent(LAUNCH, store_ready=True, again=True)
    assert after.begin(1.0, job) == []
    assert after.node.listening("job") == ["first"]
    assert job.quorum.iteration in {
        message.iteration for message in told(after.registered(1.0)) if isinstance(message, LastQuorum)
    }
    (loss,) = told(after.workers.dying(2.0, "job", "first", "canary", 2.0))
    assert isinstance(first, MemberLost)
    assert isinstance(loss, MemberLost)
    assert (loss.incarnation, loss.replacement) == ("first", first.replacement)
    assert loss.replacement not in ("", "first")
