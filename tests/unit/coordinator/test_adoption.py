"""After a restore: what becomes of a job, by what the copy and the nodes say about it."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from seamark._protocol.messages import Roster, Slot
from seamarkd.coordinator.handlers.adoption import (
    ABSENCE_PATIENCE,
    ENDED_UNSEEN,
    PATIENCE,
    SETTLE_TIME,
    OpenJob,
    adopted,
    decide,
    ended_unseen,
)
from seamarkd.coordinator.model.jobs.parts import State
from seamarkd.coordinator.model.jobs.record import JobRecord
from support.copied_jobs import SLOTS, SPEC, STORE, record, roster

BOTH = {"a", "b"}
A, B = roster("job/0"), roster("job/1")
NEXT = {"generation": 1}


@pytest.mark.parametrize(
    ("known", "rosters", "heard", "waited", "kind"),
    [
        # Other nodes may still connect, and one of them may have the job.
        (record(), {"a": A, "b": B}, BOTH, SETTLE_TIME - 0.1, "wait"),
        (record(), {}, BOTH, SETTLE_TIME - 0.1, "wait"),
        # The nodes run it, whether the copy has it or not.
        (record(), {"a": A, "b": B}, BOTH, SETTLE_TIME, "adopt"),
        (None, {"a": A, "b": B}, BOTH, SETTLE_TIME, "adopt"),
        (record("PENDING", slots=[]), {"a": A, "b": B}, BOTH, SETTLE_TIME, "adopt"),
        # It was restarted since, or is another run of this name.
        (record(), {"a": roster("job/0", **NEXT), "b": roster("job/1", **NEXT)}, BOTH, SETTLE_TIME, "adopt"),
        (record(submission="earlier"), {"a": A, "b": B}, BOTH, SETTLE_TIME, "adopt"),
        # A node is missing, perhaps the old head.
        (record(), {"a": A}, {"a"}, PATIENCE - 0.1, "wait"),
        (record(), {"a": A}, {"a"}, PATIENCE, "adopt"),
        # No node has it.
        (record(), {}, BOTH, SETTLE_TIME, "ended"),
        (record("PENDING", slots=[], store_node=""), {}, {"c"}, SETTLE_TIME, "ended"),
        (record(), {}, {"a"}, ABSENCE_PATIENCE - 0.1, "wait"),
        (record(), {}, {"a"}, ABSENCE_PATIENCE, "ended"),
        (record("PENDING", slots=[], store_node=""), {}, set(), PATIENCE, "wait"),
        # All its ranks have ended, and its keepers wait for the order to end.
        (record(), {"a": roster(), "b": roster()}, BOTH, SETTLE_TIME, "ended"),
        # One of two ranks has finished.
        (record(), {"a": A, "b": roster()}, BOTH, SETTLE_TIME, "adopt"),
        (
            record(),
            {"a": roster("job/0", policy="min-healthy"), "b": roster(policy="min-healthy")},
            BOTH,
            60.0,
            "leave",
        ),
        # What the nodes say does not fit together.
        (record(), {"a": A, "b": roster("job/1", **NEXT)}, BOTH, SETTLE_TIME, "leave"),
        (record(), {"a": A, "b": roster("job/1", submission="second")}, BOTH, SETTLE_TIME, "leave"),
        (record(), {"a": roster("job/0", "job/1"), "b": B}, BOTH, SETTLE_TIME, "leave"),
        (None, {"a": A, "b": roster("job/1", spec=replace(SPEC, argv=["x.py"]))}, BOTH, SETTLE_TIME, "leave"),
    ],
)
def test_the_copy_and_the_rosters_of_the_nodes_decide_whether_a_job_is_adopted(
    known: JobRecord | None, rosters: dict[str, Roster], heard: set[str], waited: float, kind: str
) -> None:
    assert decide(OpenJob(0.0, known, rosters=rosters), heard, waited).kind == kind


def test_a_job_of_the_copy_goes_on_in_the_state_of_its_nodes() -> None:
    moved = [SLOTS[0], Slot("job/1", 1, 0, "c", 1, placed=1)]
    newer = roster("job/1", slots=moved, placement=1, base_iteration=104)
    found = adopted(OpenJob(0.0, record(restarts=2, former_nodes=["c"]), rosters={"a": A, "c": newer}), 9.0)
    assert (found.state, found.generation, found.placement, found.slots) == ("RUNNING", 0, 1, moved)
    assert (found.iteration, found.restarts, found.finished, found.former_nodes) == (104, 2, [], [])
    assert (found.spec, found.only_on, found.unconfirmed) == (SPEC, [], False)


def test_the_program_of_a_job_in_the_copy_is_that_of_the_copy() -> None:
    other = replace(SPEC, argv=["other.py"])
    rosters = {"a": roster("job/0", spec=other), "b": roster("job/1", spec=other)}
    assert adopted(OpenJob(0.0, record(), rosters=rosters), 9.0).spec == SPEC


def test_a_job_that_only_the_nodes_know_runs_only_there() -> None:
    found = adopted(OpenJob(0.0, None, rosters={"a": A, "b": B}), 9.0)
    assert (found.spec, found.submission, found.slots, found.store) == (SPEC, "first", SLOTS, STORE)
    assert (found.iteration, found.only_on) == (7, ["a", "b"])
    assert found.spent == [9.0], "one of two restarts is used up"


def test_a_rank_that_ended_and_was_not_replaced_has_finished() -> None:
    assert adopted(OpenJob(0.0, record(), rosters={"a": A, "b": roster()}), 9.0).finished == ["job/1"]
    assert adopted(OpenJob(0.0, record(), rosters={"a": A}), 9.0).finished == [], "b is only missing"


@pytest.mark.parametrize(
    ("state", "words"), [("RUNNING", "the job ended after that backup"), ("PENDING", "may have run since")]
)
def test_a_job_that_no_node_has_gets_a_final_state_that_says_why(state: State, words: str) -> None:
    found = ended_unseen(record(state, books="/share"), ", and b did not answer", 9.0, {"a"})
    assert found.result.startswith(f"{ENDED_UNSEEN}, and b did not answer: ")
    assert words in found.result
    assert (found.state, found.ended_at, found.former_nodes, found.spec.env) == ("FAILED", 9.0, ["a"], {})
    assert found.books == "", "the records there may be newer"
