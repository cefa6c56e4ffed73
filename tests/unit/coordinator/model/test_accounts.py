"""The accounts of jobs: what their ranks do, and what each fault costs."""

from __future__ import annotations

import random
from collections.abc import Iterator
from typing import Any

import pytest

from seamark._protocol.messages import (
    RANKS,
    Beat,
    Cause,
    Failure,
    FailureEvent,
    FaultCost,
    JobProgress,
    JobTime,
    Member,
    NodeLeft,
    QuorumEvent,
    Stamps,
    StopJob,
    StoreReady,
    Timeline,
)
from seamarkd.common.detectors import REBOOTED
from seamarkd.common.json_records import from_json
from seamarkd.coordinator.core import Coordinator
from seamarkd.coordinator.model.jobs.record import record
from seamarkd.coordinator.model.training.accounts import LONGEST_GAP, OPEN, SINGLE_FAULTS
from support.coordinator_bench import STORE, WORLD, Bench

NOON = 1_790_000_000.0
CLASSES = ("productive", "starting", "checkpointing", "repeating", "recovering", "waiting")


class Ledger(Bench):
    """A coordinator whose accounts are stored as the shell does it."""

    def __init__(self, **changes: object) -> None:
        self.stored: dict[str, bytes] = {}
        self.epoch, self.sequence = 1, 0
        self.steps = 0
        super().__init__(**changes)  # type: ignore[arg-type]
        self.core.cluster.unix_offset = self.core.accounts.unix_offset = NOON

    def wait(self, seconds: float, *, steps: int = 0) -> None:
        """Lets time pass. With ``steps``, the ranks make so many in each second."""
        for _ in range(int(seconds)):
            self.now += 1.0
            self.send(Beat("n0", "i", 1))
            if steps:
                self.steps += steps
                self.send(JobProgress("job", {f"job/{rank}": self.steps for rank in range(WORLD)}, {}))
            self.core.tick(self.now)

    def first_step(self, repeated: int = -1) -> None:
        stamps = Stamps(first_step=1.0, repeated_steps=repeated)
        self.send(Timeline("job", "job/0", "i", self.job.iteration - 1, max(0, self.job.iteration), stamps))

    def fail(self, kind: Any = "signal", status: int = 9, rank: int = 1, node: str = "n0", **more: Any) -> None:
        self.sequence += 1
        cause = Cause(kind, status, more.pop("text", "why"))
        detector = more.pop("detector", "agent")
        iteration = self.job.iteration
        failure = Failure(
            "lost", f"job/{rank}", f"i{self.sequence}", rank, node, iteration, cause, -1, 1.0, 1.0, detector
        )
        self.core.from_lighthouse(self.now, FailureEvent("job", RANKS, self.epoch, self.sequence, failure))

    def quorum(self) -> None:
        self.sequence += 1
        members = [Member(f"job/{rank}", f"i{rank}", rank, "n0", rank) for rank in range(WORLD)]
        iteration = self.job.iteration + 1
        numbers = (1, self.job.generation, iteration, iteration)
        event = QuorumEvent("job", RANKS, self.epoch, self.sequence, *numbers, members, 1.0, iteration - 1, [])
        self.core.from_lighthouse(self.now, event)

    def begin(self) -> None:
        """Queues for 3 s, and starts in 4 s."""
        self.run()
        self.quorum()
        self.wait(4)
        self.first_step()

    def store(self) -> None:
        for key, value in self.core.accounts.take_unsaved(self.now, all_jobs=True).items():
            if value is None:
                self.stored.pop(key, None)
            else:
                self.stored[key] = value

    def times(self) -> dict[str, float]:
        self.store()
        found = [from_json(value, JobTime) for key, value in self.stored.items() if "/t/" in key]
        return {name: sum(getattr(entry, name) for entry in found) for name in ("queued", *CLASSES)}

    def spent(self) -> dict[str, float]:
        """The classes with any time."""
        return {name: round(seconds, 6) for name, seconds in self.times().items() if seconds}

    def faults(self) -> list[FaultCost]:
        self.store()
        return [from_json(value, FaultCost) for key, value in sorted(self.stored.items()) if "/f/" in key]

    def restart_coordinator(self, boot: str = "") -> None:
        """The next coordinator has what was stored last."""
        kept, incidents = record(self.job), self.job.incidents.incidents
        offset = self.core.accounts.unix_offset
        self.core = Coordinator(2)
        self.core.accounts.boot = boot
        self.core.accounts.unix_offset = offset
        self.core.restore(self.now, [(kept, incidents)])
        self.core.accounts.restore({key: text for key, text in self.stored.items() if key.startswith(OPEN)}, {"job"})


@pytest.fixture(autouse=True)
def no_error(request: pytest.FixtureRequest, caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    """The accounting logs its errors instead of raising them."""
    yield
    if "wrong_account" not in request.fixturenames:
        assert "seamark report may show wrong" not in "".join(
            logged.getMessage() for logged in caplog.get_records("call")
        )


@pytest.fixture
def wrong_account() -> Ledger:
    """The account of the running job raises an error whenever it is used."""
    bench = Ledger()
    bench.begin()
    bench.core.accounts._open_accounts["job"].sheet = None  # type: ignore[assignment]
    return bench


def test_an_accounting_error_is_logged_once_and_does_not_affect_the_job(
    wrong_account: Ledger, caplog: pytest.LogCaptureFixture
) -> None:
    bench = wrong_account
    assert bench.send(StopJob(1, "job", "enough")), "the job is stopped"
    bench.fail()
    bench.wait(3)
    assert bench.core.accounts.take_unsaved(bench.now, all_jobs=True) == {}
    (logged,) = caplog.records
    assert "wrong times and costs for job job" in logged.getMessage()
    assert logged.exc_info


def test_a_fault_of_a_wrapped_function_costs_the_time_until_the_next_step() -> None:
    bench = Ledger()
    bench.begin()
    bench.wait(10, steps=5)
    bench.fail()
    bench.wait(3)
    bench.quorum()
    bench.wait(2)
    bench.first_step(repeated=10)
    bench.wait(20, steps=5)
    assert bench.spent() == {"starting": 8.0, "recovering": 10.0, "repeating": 4.0, "productive": 56.0}
    (fault,) = bench.faults()
    assert (fault.cause, fault.host, fault.rank, fault.rank_seconds, fault.steps) == ("SIGKILL", "n0", 1, 14.0, 10)
    assert fault.at == NOON + 14


def test_a_plain_script_restarts_as_a_whole() -> None:
    bench = Ledger(policy="any-failed")
    bench.run(wrapped=False)
    bench.wait(4)
    bench.wait(10, steps=1)
    bench.fail("exit", 3)
    bench.exit(0, 1)
    bench.wait(2)
    bench.all_stopped()
    bench.start_workers()
    bench.wait(3)
    bench.steps = 0
    bench.wait(5, steps=1)
    spent = bench.spent()
    assert sum(spent.values()) == 24 * WORLD
    assert spent["recovering"] == 6 * WORLD, "until the first step is reported, a second later"
    assert [(fault.cause, fault.rank_seconds) for fault in bench.faults()] == [("exit code 3", 12.0)]


def test_a_script_without_steps_works_from_its_start() -> None:
    bench = Ledger()
    bench.run()
    bench.quorum()
    bench.wait(30)
    assert bench.spent() == {"productive": 60.0}
    bench.fail("exception", 0, text="ValueError: no such file\nmore")
    bench.wait(5)
    bench.quorum()
    bench.wait(5)
    bench.send(StopJob(1, "job", "enough"))
    bench.all_stopped()
    assert bench.spent() == {"productive": 70.0, "recovering": 10.0}
    (fault,) = bench.faults()
    assert (fault.cause, fault.text, fault.rank_seconds) == ("ValueError", "ValueError: no such file", 10.0)
    assert not any(key.startswith(OPEN) for key in bench.stored), "the account of the job is closed"


def test_the_time_before_a_hang_is_detected_counts_as_lost() -> None:
    bench = Ledger()
    bench.begin()
    bench.wait(10, steps=5)
    bench.wait(60)
    bench.fail("hang", 0)
    bench.quorum()
    bench.first_step()
    assert bench.spent() == {"starting": 8.0, "productive": 20.0, "recovering": 120.0}
    assert [(fault.cause, fault.rank_seconds) for fault in bench.faults()] == [("hang", 120.0)]


def test_a_job_in_the_queue_has_no_ranks() -> None:
    bench = Ledger(min_nodes=2, max_nodes=2)
    bench.wait(30)
    assert bench.spent() == {"queued": 30.0}


def test_ranks_that_have_finished_wait_for_the_others() -> None:
    bench = Ledger()
    bench.begin()
    bench.wait(10, steps=1)
    bench.exit(0, 0, completed=True)
    bench.wait(5)
    assert bench.spent() == {"starting": 8.0, "productive": 25.0, "waiting": 5.0}


def test_while_one_rank_saves_a_checkpoint_all_stand_still() -> None:
    bench = Ledger()
    bench.begin()
    bench.wait(10, steps=1)
    for seconds in (2.0, 3.0):
        bench.send(JobProgress("job", {"job/0": 11}, {"job/0": 1}, saving={"job/0": seconds, "job/1": seconds}))
    assert bench.spent() == {"starting": 8.0, "productive": 14.0, "checkpointing": 6.0}


def test_steps_since_the_latest_checkpoint_are_repeated() -> None:
    bench = Ledger()
    bench.begin()
    bench.wait(10, steps=5)
    bench.send(JobProgress("job", {"job/0": 50}, {"job/0": 1}))
    bench.wait(4, steps=5)
    bench.fail()
    bench.quorum()
    bench.first_step()
    bench.wait(10, steps=5)
    assert [(fault.steps, round(fault.rank_seconds, 6)) for fault in bench.faults()] == [(20, 8.0)]


def test_a_very_long_cause_is_reported_and_the_account_survives_a_restart() -> None:
    bench = Ledger()
    bench.begin()
    text = "torch.OutOfMemoryError: CUDA out of memory. " + "Of the allocated memory 70 GiB is allocated. " * 9
    bench.fail("exception", 0, text=text)
    (fault,) = bench.faults()
    assert fault.cause == "OutOfMemoryError"
    assert fault.text.startswith(text[:100])
    bench.restart_coordinator()
    assert list(bench.core.accounts._kept) == ["job"]


@pytest.mark.parametrize(
    ("kind", "detector", "listed"),
    [
        ("node", "missed heartbeats", True),
        ("node", "drain", False),
        ("joined", "lighthouse", False),
        ("injected", "lighthouse", True),
    ],
)
def test_drains_and_joins_are_listed_as_planned(kind: str, detector: str, listed: bool) -> None:
    bench = Ledger()
    bench.begin()
    bench.fail(kind, 0, detector=detector)
    assert [record.is_planned for record in bench.faults()] == [not listed]


@pytest.mark.parametrize("boot", ["", "another"])
def test_the_time_without_a_coordinator_counts_once(boot: str) -> None:
    bench = Ledger()
    bench.begin()
    bench.wait(10, steps=1)
    bench.store()
    bench.now += 5.0  # is not stored any more
    if boot:
        bench.now, bench.core.accounts.unix_offset = 1.0, bench.core.accounts.unix_offset + bench.now - 1.0
    bench.restart_coordinator(boot)
    bench.now += 5.0
    bench.core.tick(bench.now)
    assert bench.spent() == {"starting": 8.0, "productive": 40.0}


def test_a_clock_that_was_years_slow_adds_no_years() -> None:
    bench = Ledger()
    bench.begin()
    bench.store()
    bench.core.accounts.unix_offset += 3e8
    bench.restart_coordinator("another")
    bench.core.tick(bench.now)
    assert bench.spent() == {"starting": 8.0, "productive": LONGEST_GAP * WORLD}


def test_ranks_that_were_lost_without_a_coordinator_did_not_compute() -> None:
    bench = Ledger()
    bench.begin()
    bench.wait(10, steps=1)
    bench.store()
    bench.now += 100.0
    bench.restart_coordinator()
    bench.core.tick(bench.now)
    bench.epoch, bench.sequence = 2, 0
    bench.fail("node", 0, detector="never heard")
    assert bench.spent() == {"starting": 8.0, "productive": 20.0, "recovering": 200.0}


@pytest.mark.parametrize("order", ["told, lost", "lost, told", "old step, told, error, lost", "error, lost, told"])
def test_a_host_that_was_lost_with_the_head_costs_the_time_since_the_last_step(order: str) -> None:
    bench = Ledger()
    bench.begin()
    bench.store()
    bench.wait(10, steps=1)
    bench.now += 100.0
    bench.restart_coordinator()
    bench.core.tick(bench.now)
    bench.epoch, bench.sequence = 2, 0
    bench.now += 5.0
    for event in order.split(", "):
        match event:
            case "old step":  # it has waited at the agent
                bench.send(JobProgress("job", {"job/0": 10}, {}))
            case "told":
                bench.send(JobProgress("job", {}, {}, stepped_ago=105.0))
            case "error":
                bench.fail("exception", 0, text="RuntimeError: Connection reset by peer")
            case _:
                bench.fail("node", 0, rank=0, node="head", detector=REBOOTED)
    bench.now += 2.0
    bench.quorum()
    bench.first_step()
    assert bench.spent() == {"starting": 8.0, "productive": 20.0, "recovering": 214.0}
    assert [(fault.cause, fault.host, fault.rank_seconds) for fault in bench.faults()] == [("host lost", "head", 214.0)]
    assert [incident.standstill for incident in bench.job.incidents.incidents] == [105.0]


def test_the_standstill_counts_for_all_ranks_although_the_job_waits_for_a_node_before_the_loss_is_published() -> None:
    bench = Ledger(nodes=2, min_nodes=2, max_nodes=2, nproc_per_node=1)
    bench.begin()
    bench.wait(5, steps=1)
    bench.store()
    bench.now += 100.0
    bench.restart_coordinator()
    bench.epoch, bench.sequence = 2, 0
    bench.send(NodeLeft("job", "n0"))
    bench.fail("node", 0, rank=0, detector=REBOOTED)
    assert [fault.rank_seconds for fault in bench.faults()] == [200.0]


def test_a_host_that_reboots_while_ranks_move_has_a_fault() -> None:
    bench = Ledger()
    bench.begin()
    bench.fail("joined", 0)
    bench.fail("node", 0, rank=0, node="head", detector=REBOOTED)
    assert [(fault.cause, fault.host) for fault in bench.faults()] == [("host lost", "head")]


def test_the_first_step_is_stored_at_once_for_the_next_coordinator() -> None:
    bench = Ledger()
    bench.run()
    bench.quorum()
    bench.store()
    bench.first_step()
    assert bench.core.accounts.is_due(bench.now)


@pytest.mark.parametrize("recovered", [True, False])
def test_a_fault_just_before_the_coordinator_was_killed_is_not_lost(*, recovered: bool) -> None:
    bench = Ledger()
    bench.begin()
    bench.wait(10, steps=1)
    bench.store()
    bench.fail()
    if recovered:
        bench.quorum()
    bench.now += 5.0
    bench.restart_coordinator()
    bench.core.tick(bench.now)
    assert [(fault.cause, fault.rank_seconds) for fault in bench.faults()] == [("SIGKILL", 0.0 if recovered else 10.0)]


def test_a_second_account_of_a_run_keeps_the_figures_of_the_first() -> None:
    bench = Ledger()
    bench.begin()
    bench.wait(10, steps=1)
    before = bench.times()
    (key,) = [key for key in bench.stored if key.startswith(OPEN)]
    del bench.stored[key]
    bench.restart_coordinator()
    bench.wait(10)
    assert sum(bench.times().values()) == sum(before.values()) + 9 * WORLD, "it begins a second later"


@pytest.mark.parametrize("name", ["job", "gone"])
def test_an_account_without_its_run_is_deleted(name: str) -> None:
    bench = Ledger()
    bench.begin()
    bench.store()
    bench.stored = {OPEN + name: bench.stored[OPEN + "job"]}
    bench.send(StopJob(1, "job", "enough"))
    bench.all_stopped()
    bench.job.origin.submission = "another"
    bench.restart_coordinator()
    bench.core.tick(bench.now)
    bench.store()
    assert bench.stored == {}


@pytest.mark.parametrize(("submitter", "user"), [("ada", "ada"), ("", "login")])
def test_time_is_charged_to_the_submitter_or_else_to_the_login_name(submitter: str, user: str) -> None:
    bench = Ledger(env={"USER": "login"})
    bench.job.origin.submitter = submitter
    bench.core.accounts._open_accounts.clear()
    bench.begin()
    bench.store()
    assert {from_json(text, JobTime).user for key, text in bench.stored.items() if "/t/" in key} == {user}


def test_the_list_of_faults_is_bounded_and_keeps_their_total_count() -> None:
    bench = Ledger(max_restarts=1_000_000)
    bench.begin()
    for _ in range(SINGLE_FAULTS + 50):
        bench.fail()
        bench.quorum()
        bench.first_step()
    found = bench.faults()
    assert len(found) <= SINGLE_FAULTS + 1
    assert sum(fault.count for fault in found) == SINGLE_FAULTS + 50


@pytest.mark.parametrize("seed", range(30))
def test_the_time_classes_add_up_for_any_history(seed: int) -> None:
    rng = random.Random(seed)
    bench = Ledger(max_restarts=1_000, policy=rng.choice(["replace", "min-healthy"]))
    bench.run(wrapped=rng.random() < 0.7)
    for _ in range(60):
        match rng.randrange(9):
            case 0:
                bench.fail(rng.choice(["signal", "hang", "exception", "node", "joined"]), rng.randrange(5))
            case 1:
                bench.quorum()
            case 2:
                bench.first_step(rng.randrange(-1, 50))
            case 3 if bench.job.state == "RUNNING" and "job/0" in bench.job.processes:
                bench.exit(0, 1)
            case 4 if bench.job.state in ("RESTARTING", "STOPPING"):
                bench.all_stopped()
            case 5 if bench.job.state == "STARTING":
                bench.send(StoreReady(bench.job.ranks.request, "job", "127.0.0.1", 20000, STORE))
                bench.start_workers()
            case 6:
                bench.store()
                bench.core.accounts.unix_offset += rng.uniform(-1e6, 1e6)
            case 7:
                saving = {"job/0": rng.uniform(0, 9)}
                bench.send(JobProgress("job", {"job/0": rng.randrange(99)}, {"job/0": rng.randrange(9)}, saving=saving))
            case _:
                bench.wait(rng.randrange(5), steps=rng.randrange(3))
        if bench.job.state in ("SUCCEEDED", "FAILED"):
            break
    spent = bench.times()
    assert min(spent.values()) >= 0
    assert sum(spent.values()) == pytest.approx(WORLD * bench.now, abs=1e-3)
    assert (
        sum(fault.rank_seconds for fault in bench.faults())
        <= spent["recovering"] + spent["repeating"] + spent["waiting"] + 1e-6
    )
