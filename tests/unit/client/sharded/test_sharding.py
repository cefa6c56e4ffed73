"""The worker's side of shards, against the coordinator's own rules behind a socket."""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest
from torch.utils.data import DataLoader

import seamark
from seamark._base.environment import WorkerEnvironment
from seamark._protocol.messages import CompleteShard, Dataset, LeaseShard, ReportFailure, ShardLease
from seamark._shards import failure_reports, opening, requests
from seamark._shards.leases import Shards
from seamark._shards.requests import Line, ShardError
from seamark._shards.shard import Shard
from seamark._worker.connection.notices import tell_user
from seamarkd.coordinator.shards.classification import Evidence
from support.shard_socket import INCARNATION, ShardServer


def shard(spec: Dataset, **lease: object) -> Shard:
    """A shard to look at: it can't say anything."""
    return Shard(None, spec, ShardLease(spec.name, **({"shard": 0, "lease_id": 1, "attempt": 1} | lease)))  # type: ignore[arg-type]


# --- what a shard is -------------------------------------------------------------------------------------------


def spans(leased: Shard, size: int) -> list[tuple[int, int, int, bool]]:
    return [(batch.index, batch.start, batch.stop, batch.last) for batch in leased.batches(size)]


def test_batches_are_those_of_the_shard_and_the_last_may_be_smaller() -> None:
    spec = Dataset("set", 27, 10)
    assert spans(shard(spec, shard=1), 4) == [(0, 10, 14, True), (1, 14, 18, True), (2, 18, 20, True)]
    assert spans(shard(spec, shard=2), 100) == [(0, 20, 27, True)]


def test_batches_begin_behind_the_checkpoint_and_leave_out_what_is_quarantined() -> None:
    spec = Dataset("set", 20, 20)
    assert [index for index, *_ in spans(shard(spec, progress=2), 4)] == [2, 3, 4]
    assert [index for index, *_ in spans(shard(spec, progress=1, skip=[0, 2, 4]), 4)] == [1, 3]
    assert spans(shard(spec, progress=5), 4) == []


def test_batch_numbers_stay_the_same_when_the_batch_size_is_scaled_down() -> None:
    spec = Dataset("set", 10, 10)
    assert spans(shard(spec, batch_size_scale=0.5), 4) == [
        (0, 0, 2, False),
        (0, 2, 4, True),
        (1, 4, 6, False),
        (1, 6, 8, True),
        (2, 8, 10, True),
    ]
    assert [stop - start for _, start, stop, _ in spans(shard(spec, batch_size_scale=0.001), 4)] == [1] * 10


def test_an_invalid_batch_size_is_refused() -> None:
    with pytest.raises(ValueError, match="batch_size must be 1 or more, not 0"):
        list(shard(Dataset("set", 4, 4)).batches(0))


def test_samples_are_in_their_order_or_shuffled_anew_each_epoch() -> None:
    assert shard(Dataset("set", 27, 10), shard=2).indices.tolist() == list(range(20, 27))
    spec = Dataset("set", 27, 10, 5, 2)
    epochs = [
        np.concatenate([shard(spec, shard=3 * epoch + number).indices for number in range(3)]) for epoch in (0, 1)
    ]
    assert [sorted(order.tolist()) for order in epochs] == [list(range(27))] * 2
    assert epochs[0].tolist() != epochs[1].tolist()
    first = shard(spec, shard=4)
    assert (first.epoch, first.index, first.number) == (1, 1, 4)
    assert np.concatenate([batch.indices for batch in first.batches(3)]).tolist() == first.indices.tolist()


# --- what is refused ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("changes", "why"),
    [
        ({"size": -1}, "size must be a whole number of 0 or more, not -1"),
        ({"size": 1.5}, "size must be a whole number of 0 or more, not 1.5"),
        ({"size": True}, "size must be a whole number of 0 or more, not True"),
        ({"shard_size": 0}, "shard_size must be a whole number of 1 or more, not 0"),
        ({"epochs": 0}, "epochs must be a whole number of 1 or more, not 0"),
        ({"shuffle_seed": -1}, "shuffle_seed must be None or a whole number of 0 or more, not -1"),
        ({"shuffle_seed": "x"}, "shuffle_seed must be None or a whole number of 0 or more, not 'x'"),
        ({"name": ""}, "the name of a data set has 1 to 100 bytes, this one has 0"),
        ({"name": "x" * 101}, "the name of a data set has 1 to 100 bytes, this one has 101"),
    ],
)
def test_invalid_arguments_are_refused_by_name(changes: dict[str, object], why: str) -> None:
    given = {"name": "set", "size": 4, "shard_size": 2} | changes
    for function in (seamark.shards, lambda *name, **more: seamark.ShardDataset(*name, batch_size=1, **more)):
        with pytest.raises(ValueError, match=why):
            function(given["name"], **{name: value for name, value in given.items() if name != "name"})


@pytest.mark.parametrize("batch_size", [0, 1.5, True])
def test_an_invalid_batch_size_of_a_shard_dataset_is_refused(batch_size: object) -> None:
    with pytest.raises(ValueError, match="batch_size must be a whole number of 1 or more, not "):
        seamark.ShardDataset("set", size=4, shard_size=2, batch_size=batch_size)  # type: ignore[arg-type]


def test_a_script_that_was_not_started_by_seamark_is_told_how(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("SEAMARK_ADDRESS", raising=False)
    with pytest.raises(seamark.RestartError, match="start this script with `seamark run"):
        seamark.shards("set", size=4, shard_size=2)


def test_conflicting_descriptions_of_a_data_set_raise_an_error_that_shows_both(shard_server: ShardServer) -> None:
    seamark.shards("set", size=4, shard_size=2)
    with pytest.raises(ShardError, match="is size 4, shard_size 2, epochs 1 in this job already, and this rank asks"):
        seamark.shards("set", size=5, shard_size=2)


def test_a_forked_child_is_told_to_open_its_own_shards(tmp_path: Path) -> None:
    who = WorkerEnvironment(f"ipc://{tmp_path}/nobody", "job", "job/0", "i", 1, "n", 0, 1)
    line = Line(who, "i#set/0", "set")
    reading, writing = os.pipe()
    child = os.fork()
    if not child:
        try:
            line.ask(LeaseShard)
        except ShardError as error:
            line.close()
            os.write(writing, str(error).encode())
        finally:
            os._exit(0)
    os.waitpid(child, 0)
    assert os.read(reading, 200).decode() == (
        "this process was forked after it opened its shards: open them in the child, too"
    )
    os.close(reading)
    os.close(writing)
    line.close()


def test_report_failure_needs_a_kind_and_an_open_data_set() -> None:
    with pytest.raises(ValueError, match="'sad' is not a kind of failure: choose one of spot_preemption"):
        seamark.report_failure("sad")
    with pytest.raises(ShardError, match="this process has opened none"):
        seamark.report_failure("oom")


# --- with a coordinator ------------------------------------------------------------------------------------------


def test_a_loop_visits_and_completes_all_shards_with_one_lease_request(shard_server: ShardServer) -> None:
    with seamark.shards("set", size=10, shard_size=4) as shards:
        seen = [leased.indices.tolist() for leased in shards if leased.complete("digest")]
    assert seen == [[0, 1, 2, 3], [4, 5, 6, 7], [8, 9]]
    assert shard_server.shards.complete
    assert len(shard_server.leases()) == 1, "the answer to a completion brings the next"


def test_a_digest_that_is_too_long_is_refused_before_it_is_sent(shard_server: ShardServer) -> None:
    with seamark.shards("set", size=1, shard_size=1) as shards:
        leased = next(shards)
        with pytest.raises(ValueError, match="digest may have 200 characters at most"):
            leased.complete("x" * 201)
        assert leased.open
        assert leased.complete("x" * 200)
    assert shard_server.shards.complete


def test_shards_completed_without_waiting_are_reported_in_batches(shard_server: ShardServer) -> None:
    with seamark.shards("set", size=300, shard_size=1) as shards:
        for leased in shards:
            assert leased.complete(f"digest {leased.number}", wait=False)
        assert [entry.shard for entry in shards.results()] == list(range(300))
    assert len(shard_server.leases()) == 1
    assert len([message for message in shard_server.heard if isinstance(message, CompleteShard)]) < 30
    with seamark.shards("left", size=300, shard_size=1) as shards:
        for leased in shards:
            leased.complete(wait=False)
            if leased.number == 20:
                break
    status = shard_server.shards.status()[1]
    assert (status.done, status.leased) == (21, 0)


def test_a_digest_that_is_too_long_is_refused_without_waiting_too(shard_server: ShardServer) -> None:
    with seamark.shards("set", size=1, shard_size=1) as shards:
        leased = next(shards)
        with pytest.raises(ValueError, match="digest may have 200 characters at most"):
            leased.complete("x" * 201, wait=False)
        assert leased.open


def test_a_loop_that_is_left_gives_back_its_shard(shard_server: ShardServer) -> None:
    with seamark.shards("set", size=10, shard_size=4) as shards:
        next(shards)
        assert shard_server.shards.status()[0].leased == 1
    assert shard_server.shards.status()[0].leased == 0


def test_a_drain_ends_the_process_with_exit_code_143(shard_server: ShardServer) -> None:
    shards = seamark.shards("set", size=10, shard_size=4)
    shard_server.hold = "drain"
    with pytest.raises(SystemExit) as ended:
        next(shards)
    assert ended.value.code == 143


def test_a_wait_for_a_shard_that_timed_out_continues_with_the_same_request(shard_server: ShardServer) -> None:
    shards = seamark.shards("set", size=10, shard_size=4)
    shard_server.mute = True
    assert shards.ahead(0.01) is None
    assert shards.ahead(0.01) is None
    shard_server.mute = False
    first = second = None
    while first is None:
        first = shards.ahead(0.5)
    assert len({request.request for request in shard_server.leases()}) == 1
    while second is None:
        second = shards.ahead(0.5)
    assert (first.index, second.index) == (0, 1)
    assert shard_server.leases()[-1].after == first.lease_id


def test_a_reopened_data_set_continues_the_request_numbers(shard_server: ShardServer) -> None:
    for _ in range(3):
        shards = seamark.shards("set", size=10, shard_size=4)
        assert next(shards).index == 0, "the same shard again, and no old answer"
    numbers = [request.request for request in shard_server.leases()]
    assert sorted(set(numbers)) == numbers


def test_an_exception_is_reported_with_the_shard_and_the_batch_in_hand(shard_server: ShardServer) -> None:
    idle = seamark.shards("idle", size=10, shard_size=4)
    leased = next(seamark.shards("set", size=10, shard_size=4))
    for batch in leased.batches(2):
        if batch.index == 1:
            break
    next(idle).complete()
    failure_reports.report_exception(MemoryError("8 GB"))
    (last,) = shard_server.wait_reports(1)
    assert (last.kind, last.batch, last.lease_id) == ("oom", 1, leased.lease_id)
    assert last.text.endswith("MemoryError: 8 GB\n")


def test_a_slow_coordinator_has_the_report_before_it_can_hear_of_the_fault(
    shard_server: ShardServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    batches = iter(seamark.ShardDataset("set", size=8, shard_size=4, batch_size=2))
    batch = whole(batches)
    read_ahead = Shards(batch.dataset, "worker-1").ahead(30.0)
    assert read_ahead is not None
    store = shard_server.shards.failure_reported

    def store_late(report: ReportFailure) -> None:
        time.sleep(0.1)
        store(report)

    monkeypatch.setattr(shard_server.shards, "failure_reported", store_late)
    monkeypatch.setattr(requests, "REPORT_TIMEOUT", 30.0)
    with pytest.raises(MemoryError), batch:
        raise MemoryError
    failure_reports.report_exception(MemoryError())
    shard_server.shards.failed(0.0, INCARNATION, Evidence())
    decisions = [(decision.lease_id, decision.batch, decision.kind) for decision in shard_server.shards.decisions]
    assert decisions == [(batch.lease.lease_id, 0, "oom")]


def test_a_report_does_not_wait_long_for_a_coordinator_that_is_away(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(requests, "REPORT_TIMEOUT", 0.01)
    who = WorkerEnvironment(f"ipc://{tmp_path}/nobody", "job", "job/0", "i", 1, "n", 0, 1)
    with closing(Line(who, "i#set/0", "set")) as line:
        line.tell_failure("oom", 0, "", 1)


def split(shard_server: ShardServer) -> Shard:
    """A shard of eight samples, of which a batch of eight was too many."""
    shards = seamark.shards("set", size=8, shard_size=8)
    next(shards).fail(MemoryError(), 0)
    shard_server.now += 60.0
    return next(shards)


def test_a_checkpoint_of_a_partial_batch_covers_only_that_part(shard_server: ShardServer) -> None:
    first = next(split(shard_server).batches(8))
    assert (first.start, first.stop, first.last) == (0, 4, False)
    assert first.shard.checkpoint(first.index)
    assert (first.shard.progress, first.shard.samples_done) == (0, 4)
    again = next(seamark.shards("set", size=8, shard_size=8))
    assert again.resumed_from == first.shard.lease_id
    assert [batch.indices.tolist() for batch in again.batches(8)] == [[4, 5, 6, 7]]
    assert again.checkpoint(first), "the batch says the same as its index, and an earlier one takes nothing back"
    assert again.fail(ValueError(), first.index)
    assert shard_server.shards.decisions[-1].batch == 0


def test_the_failure_of_a_partial_batch_is_recorded_under_its_batch_number(shard_server: ShardServer) -> None:
    (first, _) = split(shard_server).batches(8)
    assert first.shard.fail(ValueError(), first)
    assert shard_server.shards.decisions[-1].batch == 0


def test_another_batch_size_at_the_next_attempt_leaves_nothing_out(shard_server: ShardServer) -> None:
    first = next(seamark.shards("set", size=32, shard_size=32))
    for batch in first.batches(4):
        assert first.checkpoint(batch.index)
        if batch.index == 2:
            break
    again = next(seamark.shards("set", size=32, shard_size=32))
    assert [batch.indices[0] for batch in again.batches(8)] == [12, 16, 24]


def test_the_loop_ends_with_the_lease(shard_server: ShardServer) -> None:
    shards = seamark.shards("set", size=8, shard_size=8)
    leased = next(shards)
    seen = []
    for batch in leased.batches(2):
        seen.append(batch.index)
        if batch.index == 1:
            shard_server.shards.lost(0.0, [INCARNATION], None)
        leased.checkpoint(batch.index)
    assert seen == [0, 1]
    assert not leased.complete()
    assert [batch.index for batch in next(shards).batches(2)] == [1, 2, 3], "behind the last that was taken"


def test_completing_a_shard_before_its_last_batch_warns_of_the_skipped_samples(
    shard_server: ShardServer, caplog: pytest.LogCaptureFixture
) -> None:
    tell_user.cache_clear()
    for leased in seamark.shards("set", size=16, shard_size=8):
        for batch in leased.batches(2):
            if (leased.number, batch.index) == (1, 2):
                break
        assert leased.complete()
    warning, note = caplog.messages
    assert "samples 8..16> is completed without its last 2 samples" in warning
    assert note.startswith("data set set: samples are left out")


def test_a_loop_that_never_calls_complete_gets_a_warning_and_then_an_error(
    shard_server: ShardServer, caplog: pytest.LogCaptureFixture
) -> None:
    with pytest.raises(ShardError, match=r"samples 0\.\.4> is done: call complete\(\) after the loop"):
        for leased in seamark.shards("set", size=8, shard_size=4):
            for batch in leased.batches(2):
                leased.checkpoint(batch.index)
    assert "is yielded again, because the loop called none of complete(), fail() and release() for it" in caplog.text


# --- through a DataLoader, in this process -----------------------------------------------------------------------


def whole(batches: Iterator[seamark.ShardBatch]) -> seamark.ShardBatch:
    """The next that is not empty: a lease may take longer than an empty batch is kept back for."""
    return next(batch for batch in batches if batch)


def test_a_batch_counts_as_done_only_after_done_is_called(shard_server: ShardServer) -> None:
    with seamark.ShardDataset("set", size=8, shard_size=4, batch_size=2) as dataset:
        batches = iter(dataset)
        first, second, third = whole(batches), whole(batches), whole(batches)
        assert (first.data.tolist(), second.data.tolist(), third.data.tolist()) == ([0, 1], [2, 3], [4, 5])
        assert shard_server.shards.status()[0].done == 0
        assert first.done()
        assert second.done("digest")
        assert second.done(), "once more, and no harm"
        assert shard_server.shards.status()[0].done == 1
    with pytest.raises(ShardError, match="no ShardDataset set is open in this process"):
        third.done()
    assert shard_server.shards.status()[0].leased == 0, "what was read and not trained on is given back"


def test_a_data_set_made_again_reads_again_what_was_not_done(shard_server: ShardServer) -> None:
    given = {"size": 4, "shard_size": 4, "batch_size": 2}
    old = whole(iter(seamark.ShardDataset("set", **given)))
    assert old.done()
    late = whole(iter(seamark.ShardDataset("set", **given)))
    assert late.data.tolist() == [2, 3], "behind the checkpoint"
    again = whole(iter(seamark.ShardDataset("set", **given)))
    assert not late.done(), "what was read before counts no longer"
    assert again.done()
    assert shard_server.shards.complete


def test_where_no_shard_is_ready_there_is_an_empty_batch(shard_server: ShardServer) -> None:
    with seamark.ShardDataset("set", size=4, shard_size=4, batch_size=4) as dataset:
        batches = iter(dataset)
        only, empty = whole(batches), next(batches)
        assert (bool(only), len(only), bool(empty), len(empty)) == (True, 4, False, 0)
        assert empty.done()
        assert only.done()
        assert [batch for batch in batches if batch] == []


def test_a_batch_that_cannot_be_read_fails_its_shard_and_the_next_is_read(
    shard_server: ShardServer, caplog: pytest.LogCaptureFixture
) -> None:
    def load(indices: np.ndarray[tuple[int], np.dtype[np.int64]]) -> list[int]:
        if 2 in indices:
            raise MemoryError("8 GB")
        return list(indices.tolist())

    with seamark.ShardDataset("set", size=8, shard_size=4, batch_size=2, load=load) as dataset:
        batches = iter(dataset)
        with caplog.at_level(logging.WARNING, "seamark"):
            first, second = whole(batches), whole(batches)
        assert (first.data, second.data) == ([0, 1], [4, 5])
        assert not first.done(), "its shard has failed meanwhile"
        assert second.fail("it can't be trained on", "poison_input")
        assert [(decision.shard, decision.batch, decision.kind) for decision in shard_server.shards.decisions] == [
            (0, 1, "oom"),
            (1, 0, "poison_input"),
        ]
    assert "batch 1: MemoryError: 8 GB" in caplog.text


def test_a_shard_whose_samples_are_all_skipped_is_complete(shard_server: ShardServer) -> None:
    next(seamark.shards("set", size=4, shard_size=4)).fail("bad", 0, "poison_input")
    assert shard_server.shards.status()[0].skipped == 1
    assert [batch for batch in seamark.ShardDataset("set", size=4, shard_size=4, batch_size=4) if batch] == []
    assert shard_server.shards.complete


def test_an_exception_inside_a_batch_is_reported_with_that_batch(shard_server: ShardServer) -> None:
    batches = iter(seamark.ShardDataset("set", size=8, shard_size=4, batch_size=2))
    whole(batches).done()
    batch = whole(batches)
    with pytest.raises(MemoryError), batch:
        raise MemoryError
    failure_reports.report_exception(MemoryError())
    # The reader's consumer is in this process, too, and says nothing.
    assert [(report.batch, report.lease_id) for report in shard_server.wait_reports(1)] == [(1, batch.lease.lease_id)]
    with batch:
        assert batch.done()
    failure_reports.report_exception(MemoryError())
    assert [report.lease_id for report in shard_server.wait_reports(2)] == [batch.lease.lease_id, 0], (
        "no batch is in hand"
    )


def test_a_drain_ends_a_process_with_a_dataloader_with_exit_code_143(shard_server: ShardServer) -> None:
    data = seamark.ShardDataset("set", size=8, shard_size=4, batch_size=2)
    # Python 3.14 starts workers from a fork server, which would still have the variables of an earlier test.
    loading = DataLoader(data, batch_size=None, num_workers=1, multiprocessing_context="fork")
    shard_server.hold = "drain"
    batches = iter(loading)
    with pytest.raises(SystemExit) as ended:
        next(batches)
    batches._shutdown_workers()  # the exception refers to it, so its worker would live into later tests
    assert ended.value.code == 143


@pytest.mark.parametrize("name", ["", "a" * 101, "é" * 51, "a/b", "a\nb"])
def test_an_invalid_data_set_name_is_refused_locally(name: str) -> None:
    """Bytes count: a consumer's name on the wire has it in it."""
    with pytest.raises(ValueError, match="the name of a data set"):
        opening.described(name, size=8, shard_size=2, shuffle_seed=None, epochs=1)
    assert opening.described("é" * 50, size=8, shard_size=2, shuffle_seed=None, epochs=1).total == 4


def test_a_batch_read_before_a_failed_load_does_not_count_and_the_warning_says_why(
    shard_server: ShardServer, caplog: pytest.LogCaptureFixture
) -> None:
    def load(indices: np.ndarray) -> np.ndarray:
        if 2 in indices:
            raise ValueError("sample 2")
        return indices

    with seamark.ShardDataset("set", size=4, shard_size=4, batch_size=2, load=load) as dataset:
        batches = iter(dataset)
        first = whole(batches)
        assert not next(batches), "the shard was given back with its second batch, and waits"
        assert not first.done()
        said = [record.getMessage() for record in caplog.records if "does not count" in record.getMessage()]
        assert len(said) == 1
        assert "of shard 0 has ended: the shard is PENDING now" in said[0]
        assert "another" not in said[0]
        batches.close()  # type: ignore[attr-defined]
