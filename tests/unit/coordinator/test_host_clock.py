"""Times of jobs after another host, or another boot, has taken over: each host counts from its own start."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from seamark._protocol.messages import SubmitJob
from seamarkd.common.host_clock import HostClock
from seamarkd.coordinator.core import Coordinator
from seamarkd.coordinator.handlers.user_requests import ENDED_KEPT
from seamarkd.coordinator.model.effects import DeleteJob, Persist, with_clock
from seamarkd.coordinator.model.jobs.record import JobRecord, on_clock, restored
from seamarkd.coordinator.model.jobs.status import status
from support.stored_records import record

OLD = HostClock("old", 1_000_000.0)
"""A host that booted at this Unix time."""
HOUR = 3_600.0


def written(**times: object) -> JobRecord:
    """A record as a coordinator on the old host commits it."""
    change = with_clock(Persist(replace(record(), **times), ()), OLD)  # type: ignore[arg-type]
    assert isinstance(change, Persist)
    return change.record


@pytest.mark.parametrize("booted", [-9 * HOUR, -100.0, 100.0, 9 * HOUR], ids="{:g} s after the old one".format)
def test_a_job_goes_on_with_its_budget_and_its_time(booted: float) -> None:
    """The failover is 600 s after the job began; 300 s after one of its restarts, and 3,500 s after another."""
    now = 10 * HOUR - booted
    kept = written(submitted_at=10 * HOUR - 600.0, spent=[10 * HOUR - 3_500.0, 10 * HOUR - 300.0])
    job = restored(now, on_clock(kept, HostClock("new", OLD.unix_offset + booted)), [])
    assert status(job, now).running_for == pytest.approx(600.0)
    assert [now - at for at in job.restart.budget.spent] == pytest.approx([3_500.0, 300.0])


def test_a_clock_that_is_set_changes_nothing_within_a_boot() -> None:
    kept = written(submitted_at=5.0, spent=[7.0])
    assert on_clock(kept, HostClock(OLD.boot, 2 * OLD.unix_offset)) is kept


def test_a_record_of_an_earlier_release_keeps_its_times() -> None:
    kept = replace(record(), submitted_at=5.0, spent=[7.0])
    assert on_clock(kept, OLD) is kept


def test_the_oldest_ended_jobs_are_forgotten_first_also_those_that_ended_before_the_boot() -> None:
    new = HostClock("new", OLD.unix_offset + 9 * HOUR)
    ended = [
        # The names are in the opposite order.
        replace(kept, spec=replace(kept.spec, name=f"{9_999 - at}"))
        for at in range(ENDED_KEPT + 2)
        for kept in [written(state="SUCCEEDED", submitted_at=float(at), ended_at=float(at + 20))]
    ]
    core = Coordinator(2)
    core.restore(50.0, [(on_clock(stored, new), []) for stored in ended])
    assert {status(job, 50.0).running_for for job in core.jobs.values()} == {20.0}
    effects = core.handle(50.0, b"user", SubmitJob(1, record().spec, "submission"))
    assert [effect.job for effect in effects if isinstance(effect, DeleteJob)] == ["9999", "9998"]
