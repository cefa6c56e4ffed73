"""What an agent does about its workers: replace, report once, forward, stop."""

from __future__ import annotations

import itertools
import signal

import msgspec
import pytest

from seamark._protocol.codec import decode, encode
from seamark._protocol.messages import (
    Acknowledged,
    Cause,
    Completed,
    DrainNode,
    EventBeat,
    Failure,
    FailureEvent,
    JobAborted,
    Join,
    LastQuorum,
    Member,
    MemberFaulted,
    MemberLost,
    MemberStarted,
    MemberStuck,
    NodeLeft,
    PrepareFailed,
    PrepareJob,
    QuorumAnswer,
    RankLaunched,
    Recipient,
    Refused,
    ReportFailure,
    Snapshot,
    SnapshotRequest,
    StopWorkers,
    StoreAddress,
    StoreLost,
    StoreReady,
    WorkerExited,
    WorkerHello,
    WorkerRegistered,
    WorkersStopped,
    WorkerStarted,
)
from seamark._worker.activity.progress import InHand
from seamarkd.agent.actions.recovery import stopped_since
from seamarkd.agent.rules.core import Agent
from seamarkd.agent.rules.effects import (
    Effect,
    EndWorker,
    ForgetExit,
    Introduce,
    Remember,
    SignalWorker,
    StartKeeper,
    StartStore,
    StartWorker,
    StopJobHere,
    TellWorkers,
    ToCoordinator,
    ToLighthouse,
    ToWorker,
    WatchWorker,
)
from seamarkd.agent.rules.hang import Verdict
from seamarkd.agent.rules.reports import RESEND_INTERVAL
from seamarkd.agent.rules.state import Job, ProcessId
from seamarkd.agent.rules.stops import ABORT_PATIENCE
from seamarkd.agent.rules.workers import successor
from seamarkd.common.worker_exits import PREEMPTION_GRACE, UNKNOWN_STATUS
from support.agent_bench import NOW, STORE, Bench, moved, roster, spec, started, to_coordinator, to_lighthouse

I2, I3 = successor("i0"), successor("i1")
"""Who takes the places of the first two workers."""


def answered(agent: Agent, effects: list[Effect]) -> list[Effect]:
    """What follows once the lighthouse has had the losses among these effects."""
    lost = to_lighthouse(effects, MemberLost)
    return [effect for loss in lost for effect in agent.from_lighthouse(NOW, Acknowledged(loss.request))]


def test_a_roster_starts_this_node_s_slots_and_announces_them() -> None:
    effects = Bench().first
    assert started(effects) == ["job/0", "job/1"]
    assert [message.member for message in to_lighthouse(effects, MemberStarted)] == ["job/0", "job/1"]


def test_a_repeated_roster_starts_no_worker() -> None:
    bench = Bench()
    assert started(bench.agent.from_coordinator(NOW, roster())) == []


def test_a_higher_generation_kills_the_old_workers_and_starts_new_ones() -> None:
    bench = Bench()
    effects = bench.agent.from_coordinator(NOW, roster(generation=1))
    assert [effect.incarnation for effect in effects if isinstance(effect, SignalWorker)] == ["i0", "i1"]
    assert started(effects) == ["job/0", "job/1"]
    assert to_lighthouse(bench.exit(-9), MemberLost) == [], "a worker that was ordered to end is nobody's loss"


def test_replacements_are_delayed_after_many_workers_died_without_progress() -> None:
    bench = Bench(allowance=20)
    incarnation, pauses = "i0", []
    for worked in (False,) * 7 + (True,):
        bench.agent.workers.started(NOW, "job", incarnation, ProcessId(100), NOW)
        effects = bench.agent.workers.dying(NOW + 1.0, "job", incarnation, "canary", NOW, worked=worked)
        _, start = answered(bench.agent, effects)
        assert isinstance(start, StartWorker)
        incarnation = start.incarnation
        pauses.append(start.pause)
    assert pauses == [0.0] * 5 + [0.1, 0.2, 0.0]


def test_a_crash_reports_the_current_batch_before_the_exit() -> None:
    bench = Bench()
    effects = bench.agent.workers.exited(
        NOW, "job", "i0", -11, NOW, "/log", [], in_hand=InHand(7, batch=3, start=12, stop=16)
    )
    told = [effect.message for effect in effects if isinstance(effect, ToCoordinator)]
    assert told[0] == ReportFailure("job", "job/0", "i0", "", 3, "", lease_id=7, start=12, stop=16)
    assert isinstance(told[1], WorkerExited), "which is decided on by it"


@pytest.mark.parametrize(("status", "ordered"), [(0, False), (-9, True)])
def test_a_clean_or_ordered_end_blames_no_batch(status: int, ordered: bool) -> None:
    agent = Bench().agent
    found = agent.node.find("job", "i0")
    assert found is not None
    found[1].end_ordered = ordered
    effects = agent.workers.exited(NOW, "job", "i0", status, NOW, "/log", [], in_hand=InHand(7, batch=3))
    assert [type(effect.message) for effect in effects if isinstance(effect, ToCoordinator)] == [WorkerExited]


def test_a_death_is_reported_first_and_the_replacement_starts_after_the_acknowledgement() -> None:
    bench = Bench()
    effects = bench.die()
    (lost,) = to_lighthouse(effects, MemberLost)
    assert (lost.member, lost.incarnation, lost.replacement, lost.detector) == ("job/0", "i0", I2, "canary")
    assert effects == [ToLighthouse(lost)], "no other effect delays the report"
    assert answered(bench.agent, effects) == [Remember("job"), StartWorker("job", "job/0", I2)]


def test_a_waiting_replacement_starts_when_a_new_lighthouse_registers_the_node() -> None:
    bench = Bench()
    bench.die()
    assert started(bench.agent.registered(NOW)) == ["job/0"]


def test_a_death_and_its_exit_status_are_reported_as_one_loss() -> None:
    bench = Bench()
    bench.die()
    effects = bench.exit(-9)
    assert to_lighthouse(effects, MemberLost) == []
    (exited,) = to_coordinator(effects, WorkerExited)
    assert (exited.status, exited.replacement, exited.charged, exited.log_tail) == (-9, I2, 1, ["tail"])


@pytest.mark.parametrize(
    ("bench", "status", "replaced"),
    [
        pytest.param(Bench(), 1, True, id="an error"),
        pytest.param(Bench(), -signal.SIGSEGV, True, id="a signal"),
        pytest.param(Bench(), 0, True, id="exit 0 before the job completed"),
        pytest.param(Bench(), 130, False, id="RestartAbort"),
        pytest.param(Bench(allowance=0), 1, False, id="no allowance left"),
        pytest.param(Bench(policy="any-failed"), 1, False, id="any-failed restarts all"),
        pytest.param(Bench(wrapped=False), 1, False, id="nobody's wrapper holds the session together"),
    ],
)
def test_the_exit_status_and_the_job_decide_whether_a_worker_is_replaced(
    bench: Bench, status: int, replaced: bool
) -> None:
    effects = bench.exit(status)
    (lost,) = to_lighthouse(effects, MemberLost)
    assert bool(lost.replacement) is replaced
    assert bool(started(answered(bench.agent, effects))) is replaced


def test_a_worker_without_a_wrapper_has_completed_when_it_exits_0() -> None:
    effects = Bench(wrapped=False).exit(0)
    assert to_lighthouse(effects, MemberLost) == []
    (exited,) = to_coordinator(effects, WorkerExited)
    assert exited.completed


def test_a_wrapped_worker_has_completed_when_the_lighthouse_says_so() -> None:
    bench = Bench()
    bench.agent.from_lighthouse(NOW, Completed("job", "ranks", [Recipient("job/0", "i0", 1)]))
    effects = bench.exit(0)
    assert to_lighthouse(effects, MemberLost) == []
    assert to_coordinator(effects, WorkerExited)[0].completed


def test_the_start_report_of_a_replacement_names_its_predecessor() -> None:
    bench = Bench()
    bench.die()
    (message,) = to_coordinator(bench.agent.workers.started(NOW, "job", I2, ProcessId(102), NOW), WorkerStarted)
    assert (message.member, message.replaces) == ("job/0", "i0")


def test_requests_are_forwarded_and_answers_are_routed_to_their_workers() -> None:
    bench = Bench()
    join = Join("job", "ranks", 0, "job/1", "i1", 1, -1, 0, 0, [])
    assert bench.agent.from_worker(NOW, "i1", join) == [ToLighthouse(join)]
    recipients = [Recipient("job/0", "i0", 1), Recipient("job/1", "i1", 1)]
    answer = QuorumAnswer("job", "ranks", recipients, 1, 0, 0, 0, [], STORE)
    told = [effect for effect in bench.agent.from_lighthouse(NOW, answer) if isinstance(effect, ToWorker)]
    assert told == [ToWorker("i0", answer), ToWorker("i1", answer)]
    refused = Refused(1, "STALE_GENERATION", "no", "job", "job/1")
    assert bench.agent.from_lighthouse(NOW, refused) == [ToWorker("i1", refused)]


def test_a_join_registers_a_worker_that_had_greeted_an_earlier_agent() -> None:
    bench = Bench(wrapped=False)
    assert bench.agent.node.listening("job") == []
    join = Join("job", "ranks", 0, "job/1", "i1", 1, -1, 0, 0, [])
    effects = bench.agent.from_worker(NOW, "i1", join)
    assert effects[0] == Remember("job"), "remembered before the lighthouse is asked"
    assert to_coordinator(effects, WorkerRegistered) == [WorkerRegistered("job", "job/1", "i1")]
    assert to_lighthouse(effects, Join) == [join]
    assert bench.agent.node.listening("job") == ["i1"]


def test_a_worker_that_this_agent_did_not_start_is_refused() -> None:
    (effect,) = Bench().agent.from_worker(NOW, "x", WorkerHello("job", "job/0", "x", 1, True))
    assert isinstance(effect, ToWorker)
    assert isinstance(effect.message, Refused)


def test_a_worker_that_sends_an_operator_s_message_is_refused() -> None:
    (effect,) = Bench().agent.from_worker(NOW, "i0", StopWorkers(1, "job", 0, 0.0, True))
    assert isinstance(effect, ToWorker)
    assert isinstance(effect.message, Refused)


def test_a_wrapper_is_registered_once() -> None:
    bench = Bench(wrapped=False)
    hello = WorkerHello("job", "job/0", "i0", 100, True)
    assert len(to_coordinator(bench.agent.from_worker(NOW, "i0", hello), WorkerRegistered)) == 1
    assert to_coordinator(bench.agent.from_worker(NOW, "i0", hello), WorkerRegistered) == []
    assert bench.agent.node.listening("job") == ["i0"]


def test_reports_are_repeated_until_acknowledged() -> None:
    bench = Bench()
    bench.agent.reports.due(NOW)
    for request in range(1, 10):
        bench.agent.from_lighthouse(NOW, Acknowledged(request))
    (lost,) = to_lighthouse(bench.die(), MemberLost)
    assert bench.agent.reports.due(NOW + RESEND_INTERVAL / 2) == []
    again, *after = bench.agent.reports.due(NOW + RESEND_INTERVAL)
    assert again == ToLighthouse(lost)
    assert started(after) == ["job/0"], "its successor waits for no lighthouse that is away"
    assert bench.agent.reports.due(NOW + 2 * RESEND_INTERVAL) == [again]
    assert bench.agent.from_lighthouse(NOW, Acknowledged(lost.request)) == []
    assert bench.agent.reports.due(NOW + 60.0) == []


def test_a_new_coordinator_hears_of_an_unacknowledged_exit_at_once() -> None:
    bench = Bench()
    bench.agent.node.jobs["job"].allowance = 0
    (exited,) = to_coordinator(bench.exit(-9), WorkerExited)
    assert to_coordinator(bench.agent.welcomed(NOW), WorkerExited) == [exited]
    bench.agent.from_coordinator(NOW, Acknowledged(exited.request))
    assert to_coordinator(bench.agent.welcomed(NOW), WorkerExited) == []


def test_the_store_is_started_once_per_order_and_restarted_if_it_dies() -> None:
    agent = Agent("here", lambda: "s0")
    order = PrepareJob(3, spec(), store=True)
    assert agent.from_coordinator(NOW, order) == [Remember("job"), StartStore("job", "s0", 0)]
    assert agent.from_coordinator(NOW, order) == []
    (ready,) = to_coordinator(agent.stores.started("job", STORE, 20000), StoreReady)
    assert (ready.request, ready.master_port, ready.store) == (3, 20000, STORE)
    agent.from_coordinator(NOW, roster())
    assert [type(effect) for effect in agent.stores.exited("job")] == [Remember, StartStore]
    (lost,) = to_lighthouse(agent.stores.restarted(NOW, "job", NOW), StoreLost)
    assert lost.store.port == STORE.port


@pytest.mark.parametrize("final", [False, True])
def test_a_stop_order_is_answered_when_the_stop_is_complete(final: bool) -> None:
    bench = Bench()
    order = StopWorkers(9, "job", 0, 5.0, final)
    assert bench.agent.from_coordinator(NOW, order) == [Remember("job"), StopJobHere("job", 0, 5.0, final)]
    assert to_lighthouse(bench.exit(-15), MemberLost) == []
    assert to_coordinator(bench.agent.stopped(0.0, "job", final=final), WorkersStopped) == [WorkersStopped(9, "job", 0)]
    assert ("job" in bench.agent.node.jobs) is not final


@pytest.mark.parametrize("wrapped", [True, False])
def test_workers_of_an_aborted_job_are_told_before_they_are_stopped(wrapped: bool) -> None:
    bench = Bench(wrapped=wrapped)
    order = StopWorkers(9, "job", 0, 5.0, True, "the data is poisoned")
    effects = bench.agent.from_coordinator(NOW, order)
    told = [effect.message for effect in effects if isinstance(effect, TellWorkers)]
    (stop,) = [effect for effect in effects if isinstance(effect, StopJobHere)]
    if wrapped:
        assert told == [JobAborted("job", "the data is poisoned")]
        assert stop == StopJobHere("job", 0, 5.0, True, ABORT_PATIENCE)
    else:
        assert (told, stop.patience) == ([], 0.0), "who does not listen would be waited for in vain"


def test_a_worker_that_the_assignment_dropped_is_lost_without_a_replacement() -> None:
    bench = Bench()
    effects = bench.agent.workers.exited(NOW, "job", "i0", 1, NOW, "/log", ["tail"], discarded=True)
    assert started(effects) == []
    (lost,) = to_lighthouse(effects, MemberLost)
    assert (lost.cause.kind, lost.replacement) == ("discarded", "")
    (exited,) = to_coordinator(effects, WorkerExited)
    assert (exited.discarded, exited.charged) == (True, 0)


def test_a_soft_hang_is_reported_as_a_fault_and_a_hard_hang_ends_the_worker() -> None:
    bench = Bench()
    (fault,) = to_lighthouse(
        bench.agent.workers.hangs(NOW, "job", "i0", 3, Verdict("soft", "it sleeps"), 5.0), MemberFaulted
    )
    assert (fault.member, fault.iteration, fault.cause.kind, fault.cause.text) == ("job/0", 3, "hang", "it sleeps")
    assert bench.agent.workers.hangs(NOW, "job", "i0", 3, Verdict("hard", "it sleeps on"), 5.0) == [
        EndWorker("job", "i0", 5.0)
    ]
    (lost,) = to_lighthouse(bench.exit(-15), MemberLost)
    assert (lost.cause.kind, lost.cause.text) == ("hang", "it sleeps on; killed by SIGTERM")
    assert lost.replacement


def test_a_stopped_worker_can_only_be_killed() -> None:
    bench = Bench()
    effects = bench.agent.workers.hangs(NOW, "job", "i1", 0, Verdict("stopped", "stopped by a signal"), 5.0)
    assert effects == [EndWorker("job", "i1", 0.0)]
    (lost,) = to_lighthouse(bench.die("i1"), MemberLost)
    assert (lost.cause.kind, lost.cause.text) == ("hang", "stopped by a signal")


@pytest.mark.parametrize("ending", ["ordered", "lost", "unknown"])
def test_a_hang_verdict_is_ignored_for_a_stopping_lost_or_unknown_worker(ending: str) -> None:
    bench = Bench()
    if ending == "ordered":
        bench.agent.from_coordinator(NOW, StopWorkers(9, "job", 0, 5.0, True))
    elif ending == "lost":
        bench.die("i0")
    incarnation = "stranger" if ending == "unknown" else "i0"
    assert bench.agent.workers.hangs(NOW, "job", incarnation, 0, Verdict("hard", "it sleeps"), 5.0) == []


def test_a_repeated_stop_order_is_carried_out_once() -> None:
    bench = Bench()
    bench.agent.from_coordinator(NOW, StopWorkers(9, "job", 0, 5.0, False))
    assert bench.agent.from_coordinator(NOW, StopWorkers(10, "job", 0, 5.0, False)) == [Remember("job")]
    final = bench.agent.from_coordinator(NOW, StopWorkers(11, "job", 0, 5.0, True))
    assert final == [Remember("job"), StopJobHere("job", 0, 5.0, True)], "it takes the store and the keeper, too"
    assert bench.agent.from_coordinator(NOW, StopWorkers(12, "job", 0, 5.0, True)) == [Remember("job")]
    assert bench.agent.stopped(0.0, "job", final=False) == [], "the store and the keeper are still there"
    assert bench.agent.node.jobs["job"].ended
    assert to_coordinator(bench.agent.stopped(0.0, "job", final=True), WorkersStopped) == [WorkersStopped(12, "job", 0)]
    assert bench.agent.stopped(0.0, "job", final=True) == []


def test_a_new_lighthouse_hears_of_every_living_worker() -> None:
    bench = Bench()
    bench.die("i1")
    announced = to_lighthouse(bench.agent.registered(NOW), MemberStarted)
    assert [(message.member, message.incarnation) for message in announced] == [("job/0", "i0"), ("job/1", I3)]


def test_a_worker_that_is_stuck_is_killed_and_replaced_once() -> None:
    bench = Bench()
    effects = bench.agent.from_worker(NOW, "i0", MemberStuck("job", "job/0", "i0"))
    (lost,) = to_lighthouse(effects, MemberLost)
    assert (lost.cause.kind, lost.replacement) == ("stuck", I2)
    assert SignalWorker("job", "job/0", "i0", signal.SIGKILL) in effects
    assert to_lighthouse(bench.die(), MemberLost) == []


# --- an agent that is started anew -------------------------------------------------------------------------


def remembered(bench: Bench) -> Job:
    """What the agent had written down, read again."""
    return msgspec.json.decode(msgspec.json.encode(bench.agent.node.jobs["job"]), type=Job)


def known(*incarnations: str) -> dict[str, tuple[ProcessId, float]]:
    pids = {"i0": 100, "i1": 101, "i2": 102, "i3": 103, I2: 102, I3: 103}
    return {incarnation: (ProcessId(pids[incarnation]), NOW) for incarnation in incarnations}


def test_a_worker_started_just_before_the_end_is_reported() -> None:
    bench = Bench()
    bench.die("i0")
    agent = Agent("here", lambda: "new")
    agent.adopt(NOW, remembered(bench), known("i0", "i1", I2))
    reported = to_coordinator(agent.welcomed(NOW), WorkerStarted)
    assert [(message.incarnation, message.pid, message.replaces) for message in reported][-1] == (I2, 102, "i0")


def test_a_restarted_agent_kills_surviving_workers_of_the_old_generation() -> None:
    """Ordered by the roster of the next generation: one of them lives, one was never forked."""
    bench = Bench()
    bench.agent.from_coordinator(NOW, roster(1))
    agent = Agent("here", lambda: "new")
    effects = agent.adopt(NOW, remembered(bench), known("i0", "i2", "i3"))
    assert effects == [SignalWorker("job", "job/0", "i0", signal.SIGKILL)]
    assert list(agent.node.jobs["job"].workers) == ["i0", "i2", "i3"], "of the other nothing will ever be heard"
    agent.workers.exited(NOW, "job", "i0", -9, NOW, "", [])
    assert [worker.generation for worker in agent.node.jobs["job"].workers.values()] == [1, 1]


def test_a_restarted_agent_adopts_living_workers_and_starts_none() -> None:
    bench = Bench()
    agent = Agent("here", lambda: "new")
    assert agent.adopt(NOW, remembered(bench), known("i0", "i1")) == []
    assert agent.node.listening("job") == ["i0", "i1"]
    assert started(agent.from_coordinator(NOW, roster())) == []
    assert [message.pid for message in to_coordinator(agent.welcomed(NOW), WorkerStarted)] == [100, 101]
    assert [message.incarnation for message in to_lighthouse(agent.registered(NOW), MemberStarted)] == ["i0", "i1"]


def test_a_worker_ordered_to_end_during_its_fork_is_killed_once_it_exists() -> None:
    """The order to kill it found no process."""
    numbers = itertools.count()
    agent = Agent("here", lambda: f"i{next(numbers)}")
    agent.from_coordinator(NOW, roster())
    ordered = [effect for effect in agent.from_coordinator(NOW, roster(1)) if isinstance(effect, SignalWorker)]
    assert [(effect.incarnation, effect.signum) for effect in ordered] == [
        ("i0", signal.SIGKILL),
        ("i1", signal.SIGKILL),
    ]
    assert ordered[0] in agent.workers.started(NOW, "job", "i0", ProcessId(100), NOW)
    kills = [
        effect
        for effect in agent.workers.started(NOW, "job", I2, ProcessId(102), NOW)
        if isinstance(effect, SignalWorker)
    ]
    assert kills == [], "one of the generation that runs"


def test_the_exit_status_and_the_loss_of_the_keeper_are_persisted() -> None:
    bench = Bench()
    assert bench.agent.workers.keeper_lost("job") == [Remember("job")]
    assert [worker.orphan for worker in remembered(bench).workers.values()] == [True, True]
    lost, *others = bench.exit(43)
    assert to_lighthouse([lost], MemberLost)
    assert others[0] == Remember("job")
    assert remembered(bench).exited["i0"].status == 43


def test_a_worker_that_had_completed_and_ended_unseen_is_not_lost() -> None:
    bench = Bench()
    bench.agent.from_lighthouse(NOW, Completed("job", "ranks", [Recipient("job/0", "i0", 1)]))
    effects = bench.exit(UNKNOWN_STATUS)
    assert to_lighthouse(effects, MemberLost) == []
    assert to_coordinator(effects, WorkerExited)[0].completed


def test_a_restarted_agent_starts_a_worker_whose_start_was_pending() -> None:
    bench = Bench()
    assert started(Agent("here", lambda: "new").adopt(NOW, remembered(bench), known("i0"))) == ["job/1"]


def test_an_unacknowledged_loss_is_reported_again() -> None:
    bench = Bench()
    bench.die("i0")
    agent = Agent("here", lambda: "new")
    assert started(agent.adopt(NOW, remembered(bench), known("i0", "i1", I2))) == []
    (lost,) = to_lighthouse(agent.registered(NOW), MemberLost)
    assert (lost.incarnation, lost.replacement) == ("i0", I2)


def quorum(*incarnations: str) -> QuorumAnswer:
    chosen = [
        Member(f"job/{rank}", incarnation, rank, "here", rank, {}) for rank, incarnation in enumerate(incarnations)
    ]
    return QuorumAnswer("job", "ranks", [], 5, 0, 3, 3, chosen, STORE)


def test_a_loss_is_repeated_to_each_new_lighthouse_until_a_quorum_excludes_the_worker() -> None:
    bench = Bench()
    (lost,) = to_lighthouse(bench.die("i0"), MemberLost)
    bench.agent.from_lighthouse(NOW, Acknowledged(lost.request))
    (again,) = to_lighthouse(bench.agent.registered(NOW), MemberLost)
    assert (again.incarnation, again.request != lost.request) == ("i0", True)
    bench.agent.from_lighthouse(NOW, quorum("i0", "i1"))
    assert len(to_lighthouse(bench.agent.registered(NOW), MemberLost)) == 1, "it was in that quorum, and died in it"
    bench.agent.from_lighthouse(NOW, quorum(I2, "i1"))
    assert to_lighthouse(bench.agent.registered(NOW), MemberLost) == []


def test_an_agent_restarted_right_after_reporting_a_death_names_the_same_replacement() -> None:
    bench = Bench()
    before = remembered(bench)
    (told,) = bench.die("i0")
    anew = Agent("here", lambda: "other")
    anew.adopt(NOW, before, known("i0", "i1"))
    (again,) = to_lighthouse(anew.workers.dying(NOW, "job", "i0", "canary", NOW), MemberLost)
    assert isinstance(told, ToLighthouse)
    assert isinstance(told.message, MemberLost)
    assert again.replacement == told.message.replacement != ""


def test_a_quorum_is_persisted_before_workers_are_told() -> None:
    bench = Bench()
    bench.die("i0")
    answer = msgspec.structs.replace(quorum(I2, "i1"), recipients=[Recipient("job/1", "i1", 1)])
    assert [type(effect) for effect in bench.agent.from_lighthouse(NOW, answer)] == [Remember, ToWorker]


def test_an_empty_last_quorum_can_be_encoded() -> None:
    (last,) = to_lighthouse(Bench().agent.registered(NOW), LastQuorum)
    assert last.quorum_id == 0
    assert decode(encode(last)) == last


def test_the_announcement_of_a_worker_that_died_is_not_repeated() -> None:
    """After the report of its death, a repeat would mark it as alive, and its replacements would be refused."""
    bench = Bench()
    bench.agent.registered(NOW)
    bench.die("i0")
    again = to_lighthouse(bench.agent.reports.due(NOW + RESEND_INTERVAL), MemberStarted)
    assert [message.incarnation for message in again] == ["i1"]


def test_an_exit_is_kept_by_the_keeper_until_the_coordinator_knows_it() -> None:
    bench = Bench()
    (report,) = to_coordinator(bench.exit(-9), WorkerExited)
    agent = Agent("here", lambda: "new")
    agent.adopt(NOW, remembered(bench), known("i0", "i1", I2))
    (again,) = to_coordinator(agent.workers.exited(NOW, "job", "i0", -9, NOW, "/log", []), WorkerExited)
    assert (again.incarnation, again.replacement) == (report.incarnation, report.replacement)
    effects = agent.from_coordinator(NOW, Acknowledged(again.request))
    assert effects == [Remember("job"), ForgetExit("job", "job/0", "i0")], (
        "killed in between, it finds no worker without an end"
    )
    assert agent.node.jobs["job"].exited == {}


def test_a_new_lighthouse_is_sent_the_last_quorum_first() -> None:
    bench = Bench()
    answer = QuorumAnswer("job", "ranks", [Recipient("job/0", "i0", 1)], 5, 0, 3, 3, [], STORE)
    bench.agent.from_lighthouse(NOW, answer)
    bench.die("i1")
    messages = [effect.message for effect in bench.agent.registered(NOW) if isinstance(effect, ToLighthouse)]
    assert [type(message) for message in messages] == [LastQuorum, MemberLost, MemberStarted, MemberStarted]
    assert (messages[0].iteration, messages[0].completed) == (3, False)
    bench.agent.from_lighthouse(NOW, Completed("job", "ranks", [Recipient("job/0", "i0", 2)]))
    assert bench.agent.node.jobs["job"].quorum.completed
    (again,) = to_lighthouse(bench.agent.reports.due(NOW + RESEND_INTERVAL), LastQuorum)
    assert again == messages[0]


def test_an_exit_reported_by_an_earlier_agent_is_kept_until_it_is_acknowledged() -> None:
    """The keeper tells a new agent of it before that has taken the job up: the coordinator may never have heard."""
    bench = Bench()
    bench.exit(-9)
    agent = Agent("here", lambda: "i9")
    job = remembered(bench)
    agent.node.jobs["job"] = job
    assert agent.workers.exited(NOW, "job", "i0", -9, NOW, "/log", []) == []
    assert agent.node.knows("job", "i0"), "the keeper has to keep it"
    agent.adopt(NOW, job, known("i0", "i1", I2))
    (report,) = to_coordinator(agent.workers.exited(NOW, "job", "i0", -9, NOW, "/log", []), WorkerExited)
    assert (report.incarnation, report.charged) == ("i0", 1)
    agent.adopt(NOW, job, known("i0", "i1", I2))
    assert agent.workers.exited(NOW, "job", "i0", -9, NOW, "/log", []) == [], "it is being reported"
    assert agent.from_coordinator(NOW, Acknowledged(report.request))
    assert not agent.node.knows("job", "i0")


def test_a_prepare_order_of_a_restarted_coordinator_reuses_the_running_store() -> None:
    agent = Agent("here", lambda: "s0")
    agent.from_coordinator(NOW, PrepareJob(3, spec(), store=True))
    assert agent.from_coordinator(NOW, PrepareJob(4, spec(), store=True)) == [], "it is being started"
    agent.stores.started("job", STORE, 20000)
    (ready,) = to_coordinator(agent.from_coordinator(NOW, PrepareJob(5, spec(), store=True)), StoreReady)
    assert (ready.request, ready.store) == (5, STORE)


def test_a_node_without_the_store_has_its_keeper_ready_before_the_roster() -> None:
    agent = Agent("here", lambda: "i0")
    order = PrepareJob(3, spec(), store=False)
    assert agent.from_coordinator(NOW, order) == agent.from_coordinator(NOW, order) == [StartKeeper("job")]


def test_a_failed_preparation_is_told_and_tried_again_when_the_order_is_repeated() -> None:
    agent = Agent("here", lambda: "s0")
    agent.from_coordinator(NOW, PrepareJob(3, spec(), store=True))
    (failed,) = to_coordinator(agent.stores.failed("job", "no such python"), PrepareFailed)
    assert (failed.request, failed.reason, failed.killed) == (3, "node here: no such python", False)
    effects = agent.from_coordinator(NOW, PrepareJob(4, spec(), store=True))
    assert effects == [Remember("job"), StartStore("job", "s0", 0)]


def test_a_keeper_killed_during_its_start_is_reported_as_killed() -> None:
    agent = Agent("here", lambda: "s0")
    agent.from_coordinator(NOW, PrepareJob(3, spec(), store=True))
    (failed,) = to_coordinator(agent.stores.failed("job", "it was killed", killed=True), PrepareFailed)
    assert failed.killed


def test_a_running_stop_is_not_started_again_when_its_job_is_adopted() -> None:
    bench = Bench()
    bench.agent.from_coordinator(NOW, StopWorkers(7, "job", 0, 5.0, final=True))
    known = dict.fromkeys(("i0", "i1", I2), (ProcessId(100), NOW))
    for stopping, begun in ((True, 0), (False, 1)):
        effects = Agent("here", lambda: "new").adopt(NOW, remembered(bench), known, stopping=stopping)
        assert sum(isinstance(effect, StopJobHere) for effect in effects) == begun


def test_only_a_new_or_newly_final_stop_order_counts_as_started_since() -> None:
    passing, final = (StopWorkers(7, "job", 0, 5.0, final) for final in (False, True))
    table = [(stopped_since(before, now)) for before in (None, passing, final) for now in (None, passing, final)]
    assert table == [False, True, True, False, False, True, False, False, False]


@pytest.mark.parametrize(("known", "starts"), [({}, [StartStore("job", "s0", 0)]), ({"s0": (ProcessId(7), 0.5)}, [])])
def test_an_agent_killed_before_its_store_listened_starts_it_once(
    known: dict[str, tuple[ProcessId, float]], starts: list[Effect]
) -> None:
    before = Agent("here", lambda: "s0")
    before.from_coordinator(NOW, PrepareJob(3, spec(), store=True))
    assert Agent("here", lambda: "s1").adopt(NOW, before.node.jobs["job"], known) == starts


# --- what the lighthouse publishes -------------------------------------------------------------------------


def event(sequence: int, epoch: int = 1) -> FailureEvent:
    failure = Failure(
        "lost", "job/2", "x", 2, "there", 0, Cause(kind="signal", text="killed"), -1.0, 0.0, 0.0, "canary"
    )
    return FailureEvent("job", "ranks", epoch, sequence, failure)


def snapshot(sequence: int) -> Snapshot:
    return Snapshot(0, "job", 1, sequence, [], [], False, "")


def test_a_failure_is_forwarded_at_once_and_a_gap_triggers_a_snapshot_request() -> None:
    agent = Bench().agent
    assert agent.sessions.heard(event(1)) == [TellWorkers("job", event(1))]
    told, asked = agent.sessions.heard(event(3))
    assert (told, asked) == (TellWorkers("job", event(3)), ToLighthouse(SnapshotRequest(0, "job")))
    assert agent.sessions.heard(snapshot(3)) == [TellWorkers("job", snapshot(3))]
    assert agent.sessions.heard(event(4)) == [TellWorkers("job", event(4))]


def test_a_restarted_agent_asks_for_missed_events_even_if_a_beat_came_before_adoption() -> None:
    bench = Bench()
    agent = Agent("here", lambda: "new")
    beat = EventBeat(1, {"job": 5}, {})
    assert agent.sessions.heard(beat) == []
    agent.adopt(NOW, remembered(bench), known("i0", "i1"))
    assert agent.sessions.heard(beat) == [ToLighthouse(SnapshotRequest(0, "job"))]
    agent.sessions.heard(snapshot(5))
    assert agent.sessions.heard(beat) == []


def test_events_of_an_older_lighthouse_epoch_are_ignored() -> None:
    agent = Bench().agent
    agent.sessions.heard(EventBeat(2, {}, {}))
    assert agent.sessions.heard(event(1, epoch=1)) == []
    assert agent.sessions.heard(event(1, epoch=2)) == [TellWorkers("job", event(1, epoch=2))]


def test_a_store_that_moved_away_can_be_started_here_again() -> None:
    agent = Agent("n0", itertools.count().__next__)  # type: ignore[arg-type]
    agent.from_coordinator(NOW, PrepareJob(3, spec(), store=True))
    agent.stores.started("job", STORE, 20000)
    there = msgspec.structs.replace(roster(), store=STORE, store_node="n0")
    agent.from_coordinator(NOW, there)
    away = msgspec.structs.replace(there, store=StoreAddress("10.0.0.2", 20402, "store-9"), store_node="n1")
    assert Remember("job") in agent.from_coordinator(NOW, away)
    assert agent.stores.exited("job") == [], "what is left of the old one is nobody's store"
    assert any(
        isinstance(effect, StartStore) for effect in agent.from_coordinator(NOW, PrepareJob(4, spec(), store=True))
    )


@pytest.mark.parametrize("listens_first", [False, True])
def test_a_new_node_keeps_its_store_although_its_first_roster_names_the_lost_one(listens_first: bool) -> None:
    agent = Agent("here", map("i{}".format, itertools.count()).__next__)
    own = StoreAddress("10.0.0.2", 20402, "i0")
    first = msgspec.structs.replace(moved(1, "there", "there", "here"), running=True, store_node="lost")
    agent.from_coordinator(NOW, PrepareJob(3, spec(), store=True))
    if listens_first:
        agent.stores.started("job", own, 20400)
    assert started(agent.from_coordinator(NOW, first)) == ["job/2"]
    if not listens_first:
        assert agent.from_coordinator(NOW, PrepareJob(4, spec(), store=True)) == []
        agent.stores.started("job", own, 20400)
    agent.from_coordinator(NOW, msgspec.structs.replace(first, store=own, store_node="here"))
    (ready,) = to_coordinator(agent.from_coordinator(NOW, PrepareJob(5, spec(), store=True)), StoreReady)
    assert (ready.store, ready.master_port) == (own, 20400)
    assert StartStore("job", "i2", 20400) in agent.stores.exited("job")


def test_a_rank_that_moves_here_is_started_and_one_that_moves_away_is_killed() -> None:
    bench = Bench()
    effects = bench.agent.from_coordinator(NOW, moved(1, "there", "here", "here"))
    assert started(effects) == ["job/2"]
    assert [effect.incarnation for effect in effects if isinstance(effect, SignalWorker)] == ["i0"]
    assert to_lighthouse(bench.exit(-9), MemberLost) == [], "nobody's loss"


def test_old_workers_are_replaced_when_their_lost_slots_return_to_this_node() -> None:
    """The others have gone on without it: it may wait for them in a collective that they left long ago."""
    bench = Bench()
    effects = bench.agent.from_coordinator(NOW, moved(2, "here", "here", "there", again=True))
    assert started(answered(bench.agent, effects)) == ["job/0", "job/1"]
    lost = to_lighthouse(effects, MemberLost)
    assert [(loss.incarnation, loss.replacement) for loss in lost] == [("i0", I2), ("i1", I3)]
    assert [effect.incarnation for effect in effects if isinstance(effect, SignalWorker)] == ["i0", "i1"]
    (exited,) = to_coordinator(bench.exit(-9), WorkerExited)
    assert exited.ordered, "nobody's failure"
    assert bench.agent.from_coordinator(NOW, moved(1, "there", "there", "there")) == [ToCoordinator(Acknowledged(7))]


def test_returned_slots_are_filled_even_without_a_restart_allowance() -> None:
    bench = Bench(allowance=0)
    effects = bench.agent.from_coordinator(
        NOW, msgspec.structs.replace(moved(2, "here", "here", again=True), allowance=0)
    )
    assert started(effects) == ["job/0", "job/1"]
    assert [loss.replacement for loss in to_lighthouse(effects, MemberLost)] == ["", ""]


def test_a_roster_that_arrives_during_a_stop_is_applied_afterwards() -> None:
    bench = Bench()
    bench.agent.from_coordinator(NOW, StopWorkers(9, "job", 0, 5.0, True))
    assert started(bench.agent.from_coordinator(NOW, moved(1, "here"))) == []
    assert started(bench.agent.stopped(NOW, "job", final=True)) == ["job/0"]


def test_a_later_stop_order_discards_a_pending_roster() -> None:
    bench = Bench()
    bench.agent.from_coordinator(NOW, StopWorkers(9, "job", 0, 5.0, True))
    bench.agent.from_coordinator(NOW, moved(1, "here"))
    bench.agent.from_coordinator(NOW, StopWorkers(10, "job", 0, 5.0, True))
    assert started(bench.agent.stopped(NOW, "job", final=True)) == []


def test_workers_keep_the_time_of_a_notice_when_their_job_is_stopped() -> None:
    bench = Bench()
    assert EndWorker("job", "i0", 115.0) in bench.agent.node.drain("spot", 115.0)
    effects = bench.agent.from_coordinator(NOW, StopWorkers(9, "job", 0, 5.0, True))
    assert [effect.grace for effect in effects if isinstance(effect, StopJobHere)] == [115.0]


def test_a_draining_node_asks_its_workers_to_end_and_replaces_none() -> None:
    bench = Bench()
    effects = bench.agent.node.drain("spot")
    assert [effect for effect in effects if isinstance(effect, EndWorker)] == [
        EndWorker("job", "i0", PREEMPTION_GRACE),
        EndWorker("job", "i1", PREEMPTION_GRACE),
    ]
    assert bench.agent.node.drain("spot") == [Introduce()], "a second time does not begin the wait anew"
    effects = bench.exit(143)
    (lost,) = to_lighthouse(effects, MemberLost)
    assert (lost.cause.kind, lost.cause.text, lost.replacement) == ("node", "node here drains: spot", "")
    assert bench.agent.node.busy
    effects = bench.exit(-9, "i1")
    assert [type(effect) for effect in effects if isinstance(effect, StopJobHere)] == [StopJobHere], (
        "keeper and store, too"
    )
    assert not bench.agent.node.busy


def test_a_draining_node_answers_a_stop_order_that_arrives_while_it_stops() -> None:
    bench = Bench()
    bench.agent.node.drain("spot")
    assert not bench.agent.node.stopping
    bench.exit(143)
    bench.exit(143, "i1")
    assert bench.agent.node.stopping, "keeper and store end"
    bench.agent.from_coordinator(NOW, StopWorkers(9, "job", 0, 1.0, final=False))
    (told,) = to_coordinator(bench.agent.stopped(NOW, "job", final=True), WorkersStopped)
    assert told.request == 9, "the order came while they did"
    assert not bench.agent.node.stopping


def test_a_draining_node_answers_a_stop_order_that_arrives_before_its_last_worker_has_ended() -> None:
    bench = Bench()
    bench.agent.node.drain("spot")
    bench.exit(-9)
    bench.agent.from_coordinator(NOW, StopWorkers(9, "job", 0, 1.0, final=False))
    bench.exit(-9, "i1")
    assert to_coordinator(bench.agent.stopped(NOW, "job", final=False), WorkersStopped) == [], "the store still runs"
    assert to_coordinator(bench.agent.stopped(NOW, "job", final=True), WorkersStopped) == [WorkersStopped(9, "job", 0)]


def test_a_drain_does_not_signal_workers_that_are_already_stopping() -> None:
    bench = Bench()
    bench.agent.from_coordinator(NOW, StopWorkers(9, "job", 0, 5.0, True))
    assert bench.agent.node.drain("spot") == [Introduce()]


def test_a_drain_can_be_undone() -> None:
    bench = Bench()
    order = DrainNode(1, "here", "a new driver")
    bench.agent.from_coordinator(NOW, order)
    assert bench.agent.node.draining == "a new driver"
    assert bench.agent.from_coordinator(NOW, msgspec.structs.replace(order, undo=True)) == [Introduce()]
    assert bench.agent.node.draining == ""


def test_a_restart_order_during_a_drain_does_not_undo_the_final_stop_on_this_node() -> None:
    bench = Bench()
    bench.agent.node.drain("spot")
    for incarnation in ("i0", "i1"):
        bench.exit(143, incarnation)
    bench.agent.from_coordinator(NOW, StopWorkers(9, "job", 0, 5.0, False))
    assert to_coordinator(bench.agent.stopped(NOW, "job", final=True), WorkersStopped) == [WorkersStopped(9, "job", 0)]
    bench.agent.node.undrain()
    assert started(bench.agent.from_coordinator(NOW, roster(generation=1))) == ["job/0", "job/1"]


def test_a_draining_node_starts_no_worker() -> None:
    agent = Agent("here", lambda: "i")
    agent.node.drain("spot")
    for _ in range(2):
        effects = agent.from_coordinator(NOW, roster())
        assert (started(effects), to_coordinator(effects, NodeLeft)) == ([], [NodeLeft("job", "here")])
    agent.node.undrain()
    assert started(agent.from_coordinator(NOW, moved(1, "here", again=True))) == ["job/0"]


def test_a_drain_continues_after_an_agent_restart() -> None:
    bench = Bench()
    again = Agent("here", lambda: "new")
    again.node.drain("spot")
    effects = again.adopt(NOW, bench.agent.node.jobs["job"], {"i0": (ProcessId(100), NOW)})
    assert [effect.incarnation for effect in effects if isinstance(effect, EndWorker)] == ["i0"]
    (lost,) = to_lighthouse(effects, MemberLost)
    assert (lost.incarnation, lost.cause.kind) == ("i1", "node"), "it was to be started, and never is"
    assert started(effects) == []


def test_a_refusal_of_a_process_does_not_reach_its_successor() -> None:
    bench = Bench()
    refused = Refused(3, "STALE_GENERATION", "this one must end", "job", "job/0", "i0")
    assert bench.agent.from_lighthouse(NOW, refused) == [ToWorker("i0", refused)]
    bench.die("i0")
    bench.exit(-9, "i0")
    assert bench.agent.from_lighthouse(NOW, refused) == []


def test_a_worker_that_was_starting_when_the_drain_began_is_asked_to_end_too() -> None:
    agent = Agent("here", lambda: "i0")
    agent.from_coordinator(NOW, moved(0, "here"))
    agent.node.drain("")
    assert agent.node.draining == "no reason was given"
    effects = agent.workers.started(NOW, "job", "i0", ProcessId(100), NOW)
    assert [effect.incarnation for effect in effects if isinstance(effect, EndWorker)] == ["i0"]


def test_a_new_submission_under_the_same_name_is_a_new_job_in_any_generation() -> None:
    bench = Bench()
    bench.agent.from_coordinator(NOW, roster(generation=3))
    again = msgspec.structs.replace(roster(generation=0), submission="another")
    assert started(bench.agent.from_coordinator(NOW, again)) == ["job/0", "job/1"]


def test_undoing_a_drain_spares_the_workers_that_were_asked_to_end() -> None:
    bench = Bench()
    bench.agent.node.drain("spot")
    assert bench.agent.node.must_end("job", "i0")
    bench.agent.node.undrain()
    assert not bench.agent.node.must_end("job", "i0")


def test_an_unwrapped_worker_that_exits_0_during_a_drain_has_not_completed() -> None:
    bench = Bench(wrapped=False)
    bench.agent.node.drain("spot")
    (exited,) = to_coordinator(bench.exit(0), WorkerExited)
    assert (exited.completed, exited.drains) == (False, "spot")


def test_a_launched_rank_is_watched_before_it_gets_its_answer() -> None:
    effects = Bench().agent.from_worker(NOW, "route", RankLaunched("job", "job/0", "i0"))
    assert effects == [WatchWorker("job", "i0"), ToWorker("route", Acknowledged(0))]
