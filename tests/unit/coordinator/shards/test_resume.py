"""What a run takes over of the run that had its name before, and what it refuses."""

from __future__ import annotations

import random

import msgspec
import pytest
from msgspec.structs import replace

from seamark._protocol.messages import CompleteShard, Dataset, LeaseShard, LeftOut, OpenShards, Resume, ShardAnswer
from seamark._runtime_config import RuntimeConfig
from seamarkd.coordinator.handlers.shard_requests import IdGenerator
from seamarkd.coordinator.shards.ledger import Account, ShardRow, ShardState
from seamarkd.coordinator.shards.records import SavedDataset, SavedShards
from seamarkd.coordinator.shards.resume import (
    PreviousRun,
    difference,
    may_change,
    not_resumed,
    notice,
    reopened,
    resumed_datasets,
)
from seamarkd.coordinator.shards.retry import Budgets, FailedBatch
from seamarkd.coordinator.shards.service import JobShards

SPEC = Dataset("set", 12, 2)
ACCOUNT = msgspec.json.encode(
    Account(
        attempts=3,
        progress=1,
        samples=2,
        checkpointed_under=5,
        failed_at=1,
        skip=[0],
        member="job/0",
        excluded=["n0"],
        not_before=1e9,
        budgets=Budgets(transient=3, batch_size_scale=0.5, tried=(FailedBatch(0, ("job/0", "job/1"), True),)),
    )
)


def row(shard: int, state: ShardState, account: bytes = b"") -> ShardRow:
    return ShardRow(
        shard, state, 10 + shard, "i0#set/0" if state == ShardState.LEASED else "", "job/0", "n0", "", account
    )


SAVED = SavedDataset(
    7,
    SPEC,
    [(0, 10)],
    [
        row(1, ShardState.DONE, ACCOUNT),
        row(2, ShardState.LEASED, ACCOUNT),
        row(3, ShardState.FAILED, ACCOUNT),
        row(4, ShardState.QUARANTINED),
    ],
)


def earlier(state: str, inputs: str = "") -> PreviousRun:
    return PreviousRun(state, [SAVED], {"set": inputs}, [])


@pytest.mark.parametrize(
    ("state", "inputs", "resume", "independent", "resumes_all"),
    [
        ("FAILED", "", "", True, True),
        ("CANCELLED", "", "", True, True),
        ("ABORTED", "", "", True, True),
        ("FAILED", "v1", "", False, False),
        ("FAILED", "", "always", False, True),
        ("FAILED", "", "never", True, False),
        ("SUCCEEDED", "", "", True, False),
        ("SUCCEEDED", "v1", "", True, True),
        ("SUCCEEDED", "v1", "", False, False),
        ("SUCCEEDED", "", "always", True, True),
        ("SUCCEEDED", "v1", "never", True, False),
    ],
)
def test_the_state_and_options_of_the_previous_run_decide_whether_it_is_resumed(
    state: str, inputs: str, resume: Resume, independent: bool, resumes_all: bool
) -> None:
    taken = resumed_datasets(earlier(state, inputs), resume, independent=independent)
    assert [dataset.spec.name for dataset in taken] == ["set"] * resumes_all


def test_done_shards_stay_done_and_the_others_resume_with_fresh_retry_budgets() -> None:
    now = reopened(SAVED)
    assert now.done == SAVED.done
    assert now.rows[0] == SAVED.rows[0], "with the lease under which it was done"
    assert [(shard.state, shard.consumer) for shard in now.rows[1:]] == [(ShardState.PENDING, "")] * 3
    account = msgspec.json.decode(now.rows[2].account, type=Account)
    assert (account.progress, account.samples, account.checkpointed_under, account.skip) == (1, 2, 5, [0])
    assert (account.budgets, account.excluded, account.not_before) == (Budgets(batch_size_scale=0.5), [], -1.0)


@pytest.mark.parametrize(
    ("state", "processes", "stays_out"),
    [(ShardState.FAILED, (), True), (ShardState.FAILED, ("i0", "i1"), False), (ShardState.QUARANTINED, (), False)],
)
def test_a_resumed_run_retries_skipped_batches_unless_the_script_marked_them_bad(
    state: ShardState, processes: tuple[str, ...], stays_out: bool
) -> None:
    tried = (FailedBatch(1, () if processes else ("job/0", "job/1"), True, (1, 2), processes),)
    account = Account(progress=3, samples=3, skip=[1], left_out=[LeftOut(1, 1, 2)], budgets=Budgets(tried=tried))
    saved = replace(SAVED, rows=[row(1, state, msgspec.json.encode(account))])
    found = msgspec.json.decode(reopened(saved).rows[0].account, type=Account)
    assert (found.skip, found.left_out) == (([1], [LeftOut(1, 1, 2)]) if stays_out else ([], []))
    assert (found.progress, found.samples) == ((3, 3) if stays_out else (1, 1)), "a shard begins behind its checkpoint"


@pytest.mark.parametrize(
    ("spec", "inputs", "changed"),
    [
        (SPEC, "v1", ""),
        (SPEC, "", ""),
        (SPEC, "v2", "its inputs were v1 and are v2"),
        (replace(SPEC, size=14), "v1", "size was 12 and is 14"),
        (
            replace(SPEC, shard_size=3, shuffle_seed=4, epochs=2),
            "",
            "shard_size was 2 and is 3, shuffle_seed was None and is 4, epochs was 1 and is 2",
        ),
    ],
)
def test_a_change_of_the_data_set_is_named(spec: Dataset, inputs: str, changed: str) -> None:
    assert difference(SPEC, "v1", spec, inputs) == changed


@pytest.mark.parametrize(
    ("state", "resume", "done", "anew"),
    [("FAILED", "", 2, False), ("FAILED", "", 0, True), ("SUCCEEDED", "", 2, True), ("SUCCEEDED", "always", 2, False)],
)
def test_a_data_set_may_change_only_if_no_partial_progress_is_lost(
    state: str, resume: Resume, done: int, anew: bool
) -> None:
    saved = SAVED if done else replace(SAVED, done=[], rows=SAVED.rows[1:])
    assert may_change(saved, state, resume) == anew


def test_the_notice_says_what_a_run_resumes() -> None:
    assert notice(earlier("FAILED"), [SAVED], []) == (
        "resumes the previous run of this name (failed): 2 of 6 shards of data set set are done; --no-resume "
        "begins with nothing done"
    )
    whole = replace(SAVED, done=[(shard, 10 + shard) for shard in range(6)], rows=[])
    told = notice(earlier("SUCCEEDED"), [whole], ["infer.py", "--out", "elsewhere"])
    assert told.startswith("the previous run of this name (succeeded, with other arguments) has done all 6 shards")
    assert "of data set set: if nothing has changed, nothing is left to do" in told


def test_the_notice_says_why_nothing_is_resumed() -> None:
    assert "is forgotten, with its incidents" in not_resumed(earlier("FAILED"), "", independent=False)
    assert "is forgotten, with its incidents" in not_resumed(earlier("SUCCEEDED"), "", independent=True)
    empty = PreviousRun("FAILED", [], {}, [])
    assert not_resumed(empty, "", independent=True).endswith(
        "(failed) had started no shards, so there are none to resume"
    )
    assert "nothing" not in not_resumed(empty, "", independent=False), "a training goes on from its directory"


class Run:
    """The shards of a run that goes on with ``SAVED``."""

    def __init__(self, *, succeeded: bool = False) -> None:
        self.shards = JobShards("job", RuntimeConfig(), IdGenerator(1), random.Random(0), lambda: frozenset({"n0"}))
        self.shards.previous.prepare([reopened(SAVED)], {"set": succeeded}, {"set": "v1"})
        self.request = 0

    def ask(self, kind: type[OpenShards | LeaseShard | CompleteShard], /, **fields: object) -> ShardAnswer:
        self.request += 1
        message = kind(self.request, "job", "job/0", "new#set/0", "set", **fields)  # type: ignore[arg-type]
        return self.shards.handle(0.0, message, "n0", "")[0].message


def test_only_unfinished_shards_are_leased_again() -> None:
    run = Run()
    assert run.ask(OpenShards, spec=SPEC, inputs="v1").kind == "opened"
    leased = []
    while (lease := run.ask(LeaseShard).lease) is not None:
        leased.append(lease.shard)
        run.ask(CompleteShard, shard=lease.shard, lease_id=lease.lease_id)
    assert leased == [2, 3, 4, 5]
    assert run.shards.complete
    assert run.shards.previous.unopened == {}


def test_a_restarted_coordinator_keeps_resumed_data_sets_that_no_rank_has_opened_yet() -> None:
    run = Run()
    run.shards.restore(0.0, SavedShards([reopened(SAVED)], [], []))
    assert run.shards.status() == [], "it is the run before's until then"
    run.ask(OpenShards, spec=SPEC)
    assert run.shards.status()[0].done == 2


def test_a_changed_half_done_data_set_is_refused_and_its_ledger_is_kept() -> None:
    run = Run()
    answer = run.ask(OpenShards, spec=replace(SPEC, shard_size=3))
    assert (answer.kind, answer.reason) == ("refused", run.shards.previous.refusal)
    assert answer.reason.startswith("data set set: shard_size was 2 and is 3, and 2 of 6 shards were done before that")
    assert answer.reason.endswith("undo the change, or --no-resume begins with nothing done")
    assert run.shards.take_changes() is None


def test_after_a_successful_run_a_changed_data_set_starts_from_scratch() -> None:
    run = Run(succeeded=True)
    assert run.ask(OpenShards, spec=SPEC, inputs="v2").kind == "opened"
    assert run.shards.previous.notice == (
        "data set set: its inputs were v1 and are v2 since the previous run: it begins with nothing done"
    )
    record = run.shards.take_changes()
    assert record is not None
    assert record.dropped == [7]
    assert run.shards.status()[0].done == 0


def test_new_ids_skip_past_the_range_of_another_coordinator() -> None:
    numbers = IdGenerator(1, 5)
    numbers.skip_past(3, 99)
    assert numbers() == (1 << 32) + 6
    numbers.skip_past((7 << 32) + 3, 99)
    assert numbers() == (8 << 32) + 100
