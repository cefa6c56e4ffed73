"""The states of a job: the table of transitions, and the only function that sets a state."""

from __future__ import annotations

import logging
from typing import get_args

import pytest

from seamark._protocol.messages import JobSpec
from seamarkd.common.jobs import ENDED
from seamarkd.coordinator.handlers.lifecycle import TRANSITIONS, change_state
from seamarkd.coordinator.model.failures.restart_limits import RestartBudget
from seamarkd.coordinator.model.jobs.job import Job
from seamarkd.coordinator.model.jobs.parts import Origin, Restart, State
from seamarkd.coordinator.model.jobs.record import PLACES, JobRecord


def job(state: State) -> Job:
    spec = JobSpec("train", ["t.py"], False, "python", "/", {}, 1, 1, 2, "replace", 2, "", "/tmp")
    return Job(spec, Origin(0.0), Restart(RestartBudget(2)), state=state)


def test_every_state_is_in_the_table_and_can_be_reached() -> None:
    assert set(TRANSITIONS) == set(get_args(State))
    assert {after for events in TRANSITIONS.values() for after in events.values()} == set(TRANSITIONS)


def test_a_job_that_has_ended_stays_so() -> None:
    assert {state for state, events in TRANSITIONS.items() if not events} == ENDED


def test_a_transition_is_logged_with_its_cause(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    made = job("RUNNING")
    change_state(made, "restart", "rank 1 was killed")
    assert made.state == "RESTARTING"
    (line,) = caplog.records
    assert [vars(line)[name] for name in ("job", "from", "to", "cause")] == [
        "train",
        "RUNNING",
        "RESTARTING",
        "rank 1 was killed",
    ]


def test_a_transition_that_is_not_in_the_table_is_an_error() -> None:
    made = job("SUCCEEDED")
    with pytest.raises(ValueError, match="job train: no transition from SUCCEEDED by restart"):
        change_state(made, "restart", "")
    assert made.state == "SUCCEEDED"


def test_each_field_of_a_record_has_its_place_in_the_job() -> None:
    """A field without a place would be stored with its default value."""
    computed = {"spent", "outcomes", "copied_at", "unconfirmed", "clock"}
    assert set(JobRecord.__struct_fields__) == PLACES.keys() | computed
