"""A job that gets no further ends with its first cause, and a job that gets further is never given up."""

from __future__ import annotations

import random
from typing import Any

import pytest

from seamark._failures.repeats import may_pass
from seamark._protocol import cause_codes
from seamark._protocol.messages import (
    RANKS,
    Cause,
    Failure,
    FailureEvent,
    Incident,
    JobProgress,
    Joined,
    QuorumEvent,
    Reached,
    Stamps,
    Timeline,
    Whereabouts,
    WorkerExited,
    WorkerRegistered,
    WorkerStarted,
)
from seamark._worker.hangs.timeouts import MORE_TIME
from seamarkd.common.detectors import NO_RANK_WORKS
from seamarkd.common.jobs import ENDED, SESSION_STRIDE
from seamarkd.coordinator.model.failures.fault_causes import kind_of
from seamarkd.coordinator.model.failures.restart_limits import LONG_RUN, OUTAGES, REPORT_TIMEOUT
from seamarkd.coordinator.model.jobs.status import status
from support.coordinator_bench import Bench
from support.proofs import seeds


def raised(what: str = "TypeError: no", line: int = 7) -> Cause:
    calls = f'  File "/t.py", line {line}, in train\n  File "/env/site-packages/torch/nn/x.py", line 1, in forward'
    return Cause(kind="exception", text=f"{what}\nTraceback (most recent call last):\n{calls}\n{what}", is_own=True)


HANG = Cause(kind="hang", text=f"{NO_RANK_WORKS}: it took no step for 20.0 s", code=cause_codes.JOB_HANG)
KILL = Cause(kind="signal", status=9, text="killed by SIGKILL")
SEGFAULT = Cause(kind="signal", status=11, text="killed by SIGSEGV")
OUTAGE = Cause(kind="exception", text="ConnectionRefusedError: no server")
STORE = Cause(kind="store", text="the TCPStore service was lost")


class Training:
    """A wrapped job of two ranks, with all that its agent and the lighthouse tell the coordinator."""

    def __init__(self, **changes: Any) -> None:
        self.bench = Bench(**{"max_restarts": 10, "cwd": "/"} | changes)
        self.bench.run()
        self.job = self.bench.job
        self.faults = self._sequence = self._iteration = 0
        self.late: list[JobProgress] = []
        self._quorum()

    def _event(self, kind: Any, *fields: object) -> None:
        self._sequence += 1
        self.bench.core.from_lighthouse(self.bench.now, kind("job", RANKS, 1, self._sequence, *fields))

    def _quorum(self) -> None:
        self._event(QuorumEvent, self._sequence, self.job.generation, self._iteration, self.faults, [], 0.0, -1, [])

    def fail(self, cause: Cause, *, lasted: float = 1.0, is_report_late: bool = False, **reached: Any) -> None:
        """Rank 1 has this fault, and the job goes through all that follows."""
        bench, iteration, incarnation = self.bench, self._iteration, self.job.processes["job/1"].incarnation
        bench.now += lasted
        bench.core.nodes["n0"].last_beat = bench.now
        self.faults += 1
        self.late.append(JobProgress("job", {}, {}, reached=Reached(iteration=iteration, call=1, **reached)))
        if not is_report_late or cause.kind == "signal":
            self.deliver_reports()
        how = "lost" if cause.kind == "signal" else "faulted"
        self._event(FailureEvent, Failure(how, "job/1", incarnation, 1, "n0", iteration, cause, 0.0, 0.0, 0.0, "agent"))
        if cause is HANG:
            for rank, call in enumerate(("all_reduce", "")):
                place = Whereabouts(rank, [f"t.py:{20 + rank} in train"], call, {"0": Joined(2 - rank, "all_reduce")})
                bench.send(Timeline("job", f"job/{rank}", incarnation, iteration, iteration, Stamps(), place))
        if cause.kind == "signal" and self.job.state == "RUNNING":
            bench.exit(1, -cause.status, replacement=f"new{self.faults}" if self.job.restart.budget.remaining else "")
        if self.job.state == "RUNNING":
            self._iteration += 1
            self._quorum()
        self._follow_orders()

    def deliver_reports(self) -> None:
        while self.late:
            self.bench.send(self.late.pop(0))

    def _follow_orders(self) -> None:
        bench = self.bench
        while self.job.state in ("RESTARTING", "STOPPING"):
            self.deliver_reports()
            if self.job.restart.at:
                bench.now = self.job.restart.at
                bench.core.tick(bench.now)
            else:
                bench.all_stopped()
        if self.job.state == "STARTING":
            bench.start_workers()
            bench.send(WorkerRegistered("job", "job/0", "i"))
            self._iteration = (self._iteration // SESSION_STRIDE + 1) * SESSION_STRIDE
            self._quorum()

    def until_given_up(self, *causes: Cause, most: int = 30, **reached: Any) -> int:
        """The number of faults after which the job has ended; ``most`` if it goes on."""
        before = self.faults
        while self.job.state not in ENDED and self.faults - before < most:
            self.fail(causes[(self.faults - before) % len(causes)], **reached)
        return self.faults - before


@pytest.mark.parametrize(
    ("causes", "named"),
    [
        ([SEGFAULT], "rank 1 killed by SIGSEGV"),
        ([raised()], "rank 1 raised TypeError: no, at t.py:7 in train"),
        ([raised("KeyError: 1.", 5), raised(), HANG], "rank 1 raised KeyError: 1, at t.py:5 in train"),
        (
            [HANG, raised()],
            "it hangs: rank 1 is waited for: it has not joined all_reduce (number 2 of process group 0), and is at "
            f"t.py:21 in train; rank 0 is at t.py:20 in train, in all_reduce; if a line is only slow, {MORE_TIME}",
        ),
    ],
)
def test_three_faults_replace_the_processes_and_the_fourth_ends_the_job(causes: list[Cause], named: str) -> None:
    training = Training()
    assert training.until_given_up(*causes, steps=3) == 4
    assert (training.job.state, training.job.generation) == ("FAILED", 1)
    assert training.job.ending.result == f"4 failures without progress, also in new processes; first cause: {named}"


def test_the_traceback_of_the_first_exception_is_shown() -> None:
    training = Training()
    training.until_given_up(raised("KeyError: 1"), raised())
    assert training.job.ending.log_tail[-2:] == [
        '  File "/env/site-packages/torch/nn/x.py", line 1, in forward',
        "KeyError: 1",
    ]


def test_kills_at_the_same_step_use_up_the_restarts_however_long_each_run_takes() -> None:
    training = Training(max_restarts=3)
    assert training.until_given_up(KILL, lasted=2 * LONG_RUN, steps=50) == 4
    assert "the 3 restarts of --max-restarts are used up" in training.job.ending.result


@pytest.mark.parametrize("cause", [OUTAGE, STORE])
def test_what_may_be_an_outage_is_tried_much_longer(cause: Cause) -> None:
    training = Training()
    assert training.until_given_up(cause, most=2 * OUTAGES) == OUTAGES + 1
    assert ("store.log" if cause is STORE else "ConnectionRefusedError") in training.job.ending.result


def test_a_script_with_a_limit_of_its_own_is_not_given_up() -> None:
    assert Training().until_given_up(HANG, limits_itself=True) == 30


@pytest.mark.parametrize(
    "saving",
    [{"saved_step": 40}, {"has_saved": True, "weights": 7}, {"has_saved": True, "error": 7}],
    ids=["the same step", "from the same weights", "before the same error"],
)
def test_saving_the_same_again_is_no_progress(saving: dict[str, Any]) -> None:
    training = Training()
    assert training.until_given_up(raised("KeyError: 1"), raised(), most=9, steps=5, **saving) <= 6
    assert "first cause: rank 1 raised KeyError" in training.job.ending.result


def test_the_steps_of_a_second_training_count_below_those_of_the_first() -> None:
    training = Training()
    for step in (1_000, *range(10, 200, 10)):
        training.fail(raised(), steps=10, saved_step=step)
    assert (training.job.state, training.job.generation) == ("RUNNING", 0)


def test_the_trainings_of_a_sweep_may_fail_at_the_same_steps() -> None:
    training = Training()
    for number in range(3):
        for step in range(10, 200, 10):
            training.fail(raised(), saved_step=step, training=number)
    assert (training.job.state, training.job.generation) == ("RUNNING", 0)


def test_runs_from_a_checkpoint_are_compared_with_each_other_and_not_with_the_run_that_wrote_it() -> None:
    training = Training()
    training.fail(raised(), steps=145, saved_step=100)
    for steps in range(50, 100, 5):
        training.fail(raised(), steps=steps)
    assert (training.job.state, training.job.generation) == ("RUNNING", 0)


def test_long_runs_of_different_lengths_count_as_progress() -> None:
    training = Training()
    for steps in range(1_000, 970, -1):
        training.fail(raised(), lasted=LONG_RUN, steps=steps)
    assert (training.job.state, training.job.generation) == ("RUNNING", 0)


def test_the_step_that_an_interrupted_rank_may_have_finished_is_no_progress() -> None:
    training = Training()
    for _ in range(3):
        training.fail(raised(), steps=5)
    training.fail(raised(), steps=6, interrupted=True)
    assert training.job.state == "FAILED"


def test_a_verdict_does_not_wait_for_ever_for_an_agent_that_never_reports() -> None:
    training = Training()
    for _ in range(8):
        if training.job.state not in ENDED:
            training.fail(raised(), lasted=REPORT_TIMEOUT, is_report_late=True)
            training.late.clear()
    assert training.job.state == "FAILED"


@pytest.mark.parametrize(("saved_ago", "state"), [(-1.0, "STOPPING"), (0.5, "STARTING")])
def test_a_job_that_is_given_up_goes_on_if_its_nodes_find_a_new_checkpoint(saved_ago: float, state: str) -> None:
    training = Training(checkpoint_dir="/ckpt")
    training.until_given_up(raised(), most=3)
    training._follow_orders = lambda: None
    training.fail(raised())
    assert training.job.state == "RESTARTING"
    training.bench.send(JobProgress("job", {}, {}, checkpointed_ago=saved_ago))
    training.bench.all_stopped()
    assert training.job.state == state


def test_a_fault_that_repeats_in_a_job_that_gets_further_is_named_in_a_notice() -> None:
    training = Training()
    for step in (1, 2, 3):
        assert training.job.texts.notice == ""
        training.fail(raised(), saved_step=10 * step)
    assert "keeps recurring: rank 1 raised TypeError: no, at t.py:7 in train." in training.job.texts.notice


def test_the_status_says_when_ranks_only_restart() -> None:
    training = Training()

    def sentence() -> str:
        return status(training.job, training.bench.now + 10.0).sentence

    training.until_given_up(OUTAGE, most=3)
    assert sentence() == "3 restarts; its steps are not known, because it has not called ping()"
    training.bench.now += 1.0
    training.bench.send(JobProgress("job", {"job/0": 1}, {}))
    assert sentence() == "runs"
    training.until_given_up(OUTAGE, most=3)
    assert sentence().startswith("makes no progress: 3 restarts without a step")
    assert status(training.job, training.bench.now).sentence == "runs", "the latest restart may have made a step"


# --- random histories --------------------------------------------------------------------------------------


class Script:
    """A training that shows one kind of count, and may save each tenth step and resume from there."""

    def __init__(self, rng: random.Random) -> None:
        self._count = rng.choice(["steps", "optimizer_steps", "collectives"])
        self._saves = rng.choice(["", "named", "unnamed", "live"])
        if self._count == "collectives" and self._saves == "named":
            self._count = "steps"
        self.saved = self.furthest = 0

    def run_until(self, step: int) -> dict[str, Any]:
        """What a run shows that ends at this step."""
        first, self.furthest = self.saved, max(self.furthest, step)
        self.saved = {"": 0, "live": step}.get(self._saves, step - step % 10)
        if self._saves == "live":
            return {"saved_step": step} if step > first else {}
        saves = {"saved_step": self.saved} if self._saves == "named" else {"has_saved": True, "weights": first + 1}
        return {self._count: step - first} | (saves if self.saved > first else {})


def any_fault(rng: random.Random) -> Cause:
    return rng.choice([raised(f"E{rng.randrange(3)}: no", rng.randrange(3)), HANG, SEGFAULT, KILL, OUTAGE, STORE])


@pytest.mark.proof
def test_a_job_that_gets_further_is_never_given_up() -> None:
    for seed in seeds(60, 2_000):
        rng = random.Random(seed)
        training, script, lateness = Training(), Script(rng), rng.random()
        for _ in range(30):
            # Up to two more faults come before the job is as far as it was.
            for gain in [rng.choice([1, 1, 3, 100]), 0, 0][: rng.randint(1, 3)]:
                step = script.furthest + gain if gain else rng.randint(script.saved, script.furthest)
                is_late = rng.random() < lateness and len(training.late) < 10
                lasted = rng.uniform(0.01, 0.4)
                training.fail(any_fault(rng), lasted=lasted, is_report_late=is_late, **script.run_until(step))
                assert training.job.state == "RUNNING", seed


@pytest.mark.proof
def test_a_job_that_gets_no_further_ends_after_a_bounded_number_of_restarts() -> None:
    for seed in seeds(60, 2_000):
        rng = random.Random(seed)
        crashes, script, stuck_at = rng.choice([0, 1, 10]), Script(rng), rng.randrange(100)
        training, causes = Training(max_restarts=crashes), [any_fault(rng) for _ in range(rng.randint(1, 4))]
        made: list[Cause] = []
        while training.job.state not in ENDED:
            made.append(rng.choice(causes))
            step = stuck_at if len(made) <= 2 else rng.randint(script.saved, stuck_at)
            training.fail(made[-1], lasted=rng.uniform(0.01, 600.0), **script.run_until(step))
            assert made.count(KILL) <= crashes + 1, seed
            assert sum(cause in (OUTAGE, STORE) for cause in made) <= OUTAGES + 1, seed
            # A script that fails before it shows anything has all of --max-restarts for its crashes.
            others = (OUTAGE, STORE, KILL, *[SEGFAULT][: stuck_at == 0])
            assert sum(cause not in others for cause in made) <= 5, seed
        assert training.job.state == "FAILED", seed


# --- a script that can't start -----------------------------------------------------------------------------

RAISED = ["Traceback (most recent call last):", '  File "train.py", line 1, in <module>', "ValueError: no data"]
OF_RANK_1 = [*(f"[rank1]: {line}" for line in RAISED), "[W1222 ProcessGroup.cpp:1] a warning"]
OTHER = [*RAISED[:2], "ConnectionError: port 1234"]


def end_process(bench: Bench, rank: int, code: int, log_tail: list[str], replacement: str = "") -> None:
    member, generation = f"job/{rank}", bench.job.generation
    who = ("job", generation, member, bench.job.processes[member].incarnation)
    bench.send(WorkerExited(0, *who, code, False, False, False, replacement, "/log", log_tail, int(bool(replacement))))
    if replacement:
        bench.send(WorkerStarted(0, "job", generation, member, replacement, 200, 0.0, who[-1]))


@pytest.mark.parametrize(
    ("first", "second", "hopeless"),
    [
        ((5.0, 1, RAISED), (5.0, 1, RAISED), True),
        ((5.0, 1, RAISED), (5.0, 1, OF_RANK_1), True),
        ((5.0, 1, RAISED), (5.0, 1, OTHER), False),
        ((3600.0, 1, RAISED), (5.0, 1, RAISED), False),
        ((5.0, 1, RAISED), (3600.0, 1, RAISED), False),
        ((5.0, -9, RAISED), (5.0, -9, RAISED), False),
        ((5.0, 1, ["the disk is upside down"]), (5.0, 1, ["the disk is upside down"]), False),
        ((5.0, 1, []), (5.0, 1, []), False),
    ],
)
def test_the_same_early_error_at_the_second_start_ends_the_job(first: Any, second: Any, hopeless: bool) -> None:
    bench = Bench(policy="any-failed")
    bench.run(wrapped=False)
    bench.now += first[0]
    bench.core.nodes["n0"].last_beat = bench.now
    end_process(bench, 0, *first[1:])
    bench.all_stopped()
    bench.start_workers()
    bench.now += second[0]
    end_process(bench, 0, *second[1:])
    assert bench.job.state == ("STOPPING" if hopeless else "RESTARTING")


def test_the_failure_that_ends_a_job_announces_no_restart() -> None:
    bench = Bench(policy="any-failed", max_restarts=10)
    bench.run(wrapped=False)
    announced = 0
    while bench.job.state not in ENDED:
        bench.now += 100.0
        bench.core.nodes["n0"].last_beat = bench.now
        bench.send(JobProgress("job", {}, {}, reached=Reached(steps=3)))
        end_process(bench, 0, 1, RAISED)
        announced += bench.job.texts.sentence.endswith("all workers are restarted")
        bench.all_stopped()
        if bench.job.state == "STARTING":
            bench.start_workers()
        else:
            bench.all_stopped()
    assert bench.job.ending.result.startswith("4 failures without progress")
    assert announced == bench.job.process_restarts == 3


@pytest.mark.parametrize(
    ("lives", "hopeless"),
    [
        ([(0, 5.0, RAISED), (0, 5.0, RAISED)], True),
        ([(0, 5.0, RAISED), (1, 0.1, RAISED)], False),
        ([(0, 5.0, RAISED), (0, 5.0, OTHER)], False),
        ([(0, 5.0, RAISED), (0, 3600.0, RAISED)], False),
        ([(0, 3600.0, RAISED), (0, 5.0, RAISED)], False),
        ([(0, 3600.0, RAISED), (0, 5.0, RAISED), (0, 5.0, RAISED)], True),
    ],
)
def test_the_same_early_error_in_the_replacement_of_a_rank_ends_the_job(lives: Any, hopeless: bool) -> None:
    bench = Bench(independent=True, max_restarts=10)
    bench.run(wrapped=False)
    for number, (rank, seconds, log_tail) in enumerate(lives):
        assert bench.job.state == "RUNNING"
        bench.now += seconds
        end_process(bench, rank, 1, log_tail, replacement=f"new{number}")
    assert bench.job.state == ("STOPPING" if hopeless else "RUNNING")


def test_a_script_that_uses_the_library_wrongly_is_not_started_again() -> None:
    bench = Bench()
    bench.run(wrapped=False)
    said = "[rank0]: seamark.inprocess.exceptions.RestartError: a process group is initialised already"
    end_process(bench, 0, 1, [*RAISED[:2], said])
    assert bench.job.ending.result.endswith("by a mistake that a restart can't correct")


def test_connection_errors_and_timeouts_count_as_outages_and_other_errors_do_not() -> None:
    wrapped = RuntimeError("no batch")
    wrapped.__cause__ = ConnectionRefusedError(111, "Connection refused")
    errors = (wrapped, TimeoutError(), KeyError("lr"), OSError(28, "No space left"))
    assert [may_pass(error) for error in errors] == [True, True, False, False]


def test_faults_of_processes_that_are_being_replaced_do_not_count(monkeypatch: pytest.MonkeyPatch) -> None:
    training = Training()
    with monkeypatch.context() as slow_agent:
        slow_agent.setattr(training, "_follow_orders", lambda: None)
        for _ in range(3):
            training.fail(raised(), steps=3)
    assert training.job.state == "RESTARTING"
    training.fail(raised(), steps=3)
    assert (training.job.state, training.job.generation, len(training.job.restart.progress.faults)) == ("RUNNING", 1, 3)


@pytest.mark.parametrize(
    ("causes", "kind"),
    [
        ([Cause("exception", text=raised().text, communication=True)], "outage"),
        ([Cause("stuck"), raised()], "own"),
        ([Cause("stuck")], None),
    ],
)
def test_a_lost_peer_or_a_stuck_rank_is_no_fault_of_the_script(causes: list[Cause], kind: str | None) -> None:
    failures = [Failure("faulted", "job/1", "i", 1, "n0", 0, cause, 0.0, 0.0, 0.0, "agent") for cause in causes]
    assert kind_of(Incident(1, RANKS, 0, failures, [], 1, 0.0, [], {}, {}, []), shows_progress=True) == kind
