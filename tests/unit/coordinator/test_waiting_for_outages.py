"""A job that has trained waits for an outage, on a simulated clock."""

from __future__ import annotations

import re
import signal
from typing import Any

import pytest

from seamark._base.job_settings import OUTAGE_TIMEOUT
from seamark._objects.outages import unreachable
from seamark._protocol.messages import (
    BUCKET_UNREACHABLE,
    AbortJob,
    JobProgress,
    Note,
    OutageReport,
    RankReport,
    Reached,
    SaveReport,
    StopJob,
    TrainingReport,
    WorkerExited,
    WorkerRegistered,
)
from seamarkd.coordinator.model.failures.outages import Outage, pause_before_try
from seamarkd.coordinator.model.jobs.status import status
from seamarkd.coordinator.model.training.saves import GOES_ON
from support.coordinator_bench import Bench

BUSY = "urllib.error.HTTPError: HTTP Error 502: Bad Gateway"
PEER = "RuntimeError: [gloo/transport/tcp/pair.cc:547] Connection closed by peer"
BUG = "KeyError: 'label'"


class Training:
    """A job of two ranks without the wrapper, with what its agent tells the coordinator."""

    def __init__(self, timeout: str = "", **changes: Any) -> None:
        self.bench = Bench(**{"max_restarts": 2, "env": {OUTAGE_TIMEOUT.name: timeout}} | changes)
        self.bench.run(wrapped=False)
        self.job = self.bench.job
        self.pauses: list[float] = []

    def wait(self, seconds: float) -> None:
        self.bench.now += seconds
        self.bench.core.nodes["n0"].last_beat = self.bench.now

    def train(self, step: int, *, has_snapshot: bool = True) -> None:
        saved = step if has_snapshot else 0
        self.bench.send(JobProgress("job", {"job/0": step}, {"job/0": saved}, committed={"job/0": step}, tracked=True))
        self.bench.send(JobProgress("job", {}, {}, reached=Reached(saved_step=saved, finished=step), tracked=True))

    def report(self, rank: int, report: OutageReport | SaveReport | TrainingReport) -> None:
        member = f"job/{rank}"
        self.bench.send(RankReport("job", member, self.job.processes[member].incarnation, report))

    def exit(self, rank: int, error: str = "", code: int = 1, *, ordered: bool = False) -> None:
        member, tail = f"job/{rank}", ["Traceback (most recent call last):", '  File "t.py", line 3, in f', error]
        who = "job", self.job.generation, member, self.job.processes[member].incarnation
        self.bench.send(WorkerExited(0, *who, code, False, False, ordered, "", "/log", tail if error else [], 0))

    def fail(self, earlier_state: str = "") -> None:
        """Rank 1 meets the outage after a second, and all workers stop."""
        self.wait(1.0)
        self.report(1, OutageReport(BUSY, earlier_state))
        self.exit(1, BUSY)
        self.bench.all_stopped()

    def go_on(self) -> bool:
        """Lets the pause pass, and starts the workers. Returns False if the job ends instead."""
        self.pauses.append(max(0.0, self.job.restart.at - self.bench.now))
        self.wait(self.pauses[-1])
        self.bench.core.tick(self.bench.now)
        if self.job.state != "STARTING":
            return False
        self.bench.start_workers()
        return True

    def failures_until_the_end(self, step: int = 0, most: int = 100, lasting: float = 0.0) -> int:
        for count in range(1, most):
            self.wait(lasting)
            if step:
                self.train(step, has_snapshot=False)
            self.fail()
            if not self.go_on():
                return count
        return most


@pytest.mark.parametrize(
    ("failures", "now", "pause"),
    [(1, 0.0, 0.0), (2, 1.0, 2.0), (5, 20.0, 15.0), (30, 800.0, 30.0), (33, 890.0, 10.0), (34, 900.0, None)],
)
def test_the_pauses_grow_and_end_at_the_deadline(failures: int, now: float, pause: float | None) -> None:
    assert pause_before_try(Outage(0.0, 900.0, failures, 0), now) == pause


def test_a_job_tries_for_15_minutes_and_uses_up_no_limit() -> None:
    training = Training()
    training.train(20)
    assert training.failures_until_the_end() == 34
    job = training.job
    assert training.pauses[:7] == [0.0, 2.0, 4.0, 8.0, 15.0, 30.0, 30.0]
    assert (job.ending.outcome, job.restart.budget.spent, job.restart.progress.faults, job.process_restarts) == (
        "FAILED",
        [],
        [],
        33,
    )
    assert job.ending.result.startswith(f"rank 1 raised {BUSY}; the job has failed 34 times in 901 s without progress")
    assert job.ending.log_tail[-1] == BUSY


def test_the_time_begins_again_after_progress() -> None:
    training = Training()
    for step in (20, 30, 40):
        training.train(step)
        assert training.failures_until_the_end(most=30) == 30
    assert training.pauses.count(0.0) == 3


def test_a_job_without_snapshots_does_not_repeat_its_steps_for_ever() -> None:
    short, long = Training(), Training()
    assert short.failures_until_the_end(50, lasting=200.0) == 6
    assert long.failures_until_the_end(50, lasting=2_000.0) == 6
    assert "--max-restarts are used up" in long.job.ending.result


@pytest.mark.parametrize(
    ("settings", "failures"), [({"timeout": "0"}, 3), ({"max_restarts": 0}, 1), ({"timeout": "none"}, 100)]
)
def test_the_settings_of_the_user_count(settings: dict[str, Any], failures: int) -> None:
    training = Training(**settings)
    training.train(20)
    assert training.failures_until_the_end() == failures


def test_a_job_that_has_never_trained_fails_at_its_second_start() -> None:
    assert Training().failures_until_the_end() == 2


def test_the_wrapper_and_replica_groups_keep_their_limits() -> None:
    wrapped, replica = Training(), Training()
    wrapped.bench.send(WorkerRegistered("job", "job/0", "i"))
    wrapped.train(20)
    replica.wait(1.0)
    replica.bench.send(JobProgress("job", {"job/0": 20}, {}, committed={"job/0": 20}))
    assert (wrapped.failures_until_the_end(), replica.failures_until_the_end()) == (3, 3)


@pytest.mark.parametrize(
    ("lasting", "age", "failures"),
    [(0.0, 5_000.0, 34), (100.0, 5_000.0, 9), (0.0, 0.0, 34), (100.0, 0.0, 100)],
    ids=["an old file", "an old file and a slow setup", "a file at each start", "a file after some training"],
)
def test_a_script_with_checkpoint_files_of_its_own(lasting: float, age: float, failures: int) -> None:
    training = Training(checkpoint_dir="/ckpt")
    while training.job.state == "RUNNING" and len(training.pauses) < 100:
        training.wait(lasting)
        training.bench.send(JobProgress("job", {}, {}, checkpointed_ago=age))
        training.fail()
        training.go_on()
    assert len(training.pauses) == failures


@pytest.mark.parametrize(("step", "state"), [(20, "STARTING"), (0, "ABORTED")])
def test_a_job_waits_for_its_own_bucket_except_at_its_first_start(step: int, state: str) -> None:
    training = Training()
    training.wait(1.0)
    training.report(0, SaveReport("s3://bucket/run", 10, found=True))
    if step:
        training.train(step)
    for member, process in training.job.processes.items():
        reason = unreachable("the connection is refused")
        training.bench.send(AbortJob("job", member, process.incarnation, reason, BUCKET_UNREACHABLE))
    training.exit(0, code=130)
    training.bench.all_stopped()
    assert (training.job.state, training.job.restart.budget.spent) == (state, [])


def test_a_resumed_run_waits_in_its_setup_and_is_cancelled_at_once() -> None:
    training = Training()
    for _ in range(3):
        training.fail("/run")
        assert training.go_on()
    training.fail("/run")
    bench, job, restart_at = training.bench, training.job, training.job.restart.at
    times = r"tries again in 8 s, at \d\d:\d\d:\d\d \S+, and keeps trying until \d\d:\d\d:\d\d \S+"
    assert re.fullmatch(
        f"rank 1 raised {BUSY}; this may be an outage, so the job {times}", status(job, bench.now).sentence
    )
    bench.all_stopped()
    assert job.restart.at == restart_at, "a repeated answer of the node is no further failure"
    bench.send(StopJob(1, "job", "by the user"))
    bench.all_stopped()
    assert job.state == "CANCELLED"
    assert status(job, bench.now).last_lines == [Note("the state of an earlier job stays in /run"), GOES_ON]


@pytest.mark.parametrize(
    ("error", "code", "is_outage"),
    [(PEER, 1, True), ("", -signal.SIGABRT, True), (BUG, 1, False), ("", -signal.SIGKILL, False)],
)
@pytest.mark.parametrize("is_report_first", [True, False])
def test_the_exit_of_another_rank_counts_unless_it_follows_from_the_outage(
    error: str, code: int, is_outage: bool, is_report_first: bool
) -> None:
    training = Training()
    training.train(20)
    training.wait(1.0)
    if not is_report_first:
        training.exit(0, error, code)
    training.report(1, OutageReport(BUSY))
    training.exit(0, error, code)
    training.exit(1, code=-signal.SIGKILL, ordered=True)
    training.bench.all_stopped()
    job = training.job
    assert (job.state, job.process_restarts) == ("STARTING", 1)
    assert (len(job.restart.budget.spent), "outage" in job.restart.reason) == (0 if is_outage else 1, is_outage)


def test_a_lost_peer_belongs_to_the_outage_until_the_job_makes_progress() -> None:
    training = Training()
    training.train(20)
    training.fail()
    for step in (0, 0, 0, 30):
        assert training.go_on()
        assert training.job.restart.reason.startswith(f"rank 1 raised {BUSY}")
        training.wait(1.0)
        if step:
            training.train(step)
        training.exit(0, PEER)
        training.bench.all_stopped()
    assert len(training.job.restart.budget.spent) == 1


def test_an_abort_during_an_outage_is_no_evidence_against_the_host() -> None:
    training = Training()
    training.train(20)
    training.bench.core.tick(training.bench.now)
    training.report(1, OutageReport(BUSY))
    training.exit(0, code=-signal.SIGABRT)
    assert not training.bench.core.history.records["n0"].signs


def test_the_outage_of_a_program_does_not_excuse_a_bug_in_the_next_one() -> None:
    training = Training()
    training.report(0, OutageReport(BUSY))
    training.report(0, TrainingReport("/run"))
    training.train(20)
    training.wait(1.0)
    training.exit(0, BUG)
    training.bench.all_stopped()
    assert len(training.job.restart.budget.spent) == 1
