"""The loop over batches whose results are collected, against the coordinator's own rules behind a socket."""

from __future__ import annotations

import os
import pickle
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import seamark
from seamark._protocol.messages import CheckpointShard, CompleteShard, Message
from seamark._shards import failure_reports
from seamark._shards.leases import MAX_LEASES, most_at_once
from seamark._shards.requests import ShardError
from seamark._shards.result_files import Record, ResultsError, records
from support.shard_socket import INCARNATION, ShardServer
from support.standalone import wait_for


def heard(shard_server: ShardServer, kind: type[Message]) -> list[Any]:
    """The messages of a kind that the coordinator has had."""
    return [message for message in shard_server.heard if isinstance(message, kind)]


def named(indices: Sequence[int]) -> list[str]:
    return [f"sample {index}" for index in indices]


def test_results_are_by_sample_and_in_their_order(shard_server: ShardServer, tmp_path: Path) -> None:
    for batch in seamark.batches("set", size=300, batch_size=2, out=tmp_path / "out"):
        batch.save(named(batch.indices))
    results = seamark.results(tmp_path / "out")
    assert dict(results) == dict(enumerate(named(range(300))))
    assert (len(results), results.skipped, results[17]) == (300, [], "sample 17")
    assert pickle.loads(pickle.dumps(results))[299] == "sample 299", "as a DataLoader's worker has it"
    with pytest.raises(KeyError):
        results[300]
    assert len(heard(shard_server, CompleteShard)) < 20, "150 shards are done, and few messages say so"


def test_results_of_an_earlier_run_are_not_returned_once_a_new_run_has_begun(
    shard_server: ShardServer, tmp_path: Path
) -> None:
    for run in ("first", "second"):
        batches = seamark.batches("set", size=4, batch_size=2, out=tmp_path / "out")
        next(batches).save([run] * 2)
        with pytest.raises(ResultsError, match="is not complete"):
            seamark.results(tmp_path / "out")
        for batch in batches:
            batch.save([run] * 2)
        assert list(seamark.results(tmp_path / "out").values()) == [run] * 4
        shard_server.begin_anew()


def test_a_resumed_run_needs_the_result_directory_of_the_earlier_run(
    shard_server: ShardServer, tmp_path: Path, monkeypatch: Any
) -> None:
    monkeypatch.setattr("seamark._shards.leases.SETTLE_INTERVAL", 0.0)
    for batch in seamark.batches("set", size=4, batch_size=2, out=tmp_path / "out"):
        batch.save([1, 2])
        break
    with pytest.raises(ResultsError, match="other has no results, and 1 of 2 shards are done"):
        seamark.batches("set", size=4, batch_size=2, out=tmp_path / "other")
    for batch in seamark.batches("set", size=4, batch_size=2, out=tmp_path / "out"):
        batch.save([3, 4])
    assert list(seamark.results(tmp_path / "out").values()) == [1, 2, 3, 4]
    assert not list(seamark.batches("set", size=4, batch_size=2, out=tmp_path / "other")), "nothing is left to do"


def test_a_data_set_without_samples_has_no_results(shard_server: ShardServer, tmp_path: Path) -> None:
    assert not list(seamark.batches("set", size=0, batch_size=2, out=tmp_path / "out"))
    assert dict(seamark.results(tmp_path / "out")) == {}


def test_batches_that_a_lost_process_has_saved_are_not_repeated(
    shard_server: ShardServer, tmp_path: Path, monkeypatch: Any
) -> None:
    monkeypatch.setattr("seamark._shards.leases.SETTLE_INTERVAL", 0.0)
    given = {"size": 10, "batch_size": 2, "shard_size": 10, "out": tmp_path / "out"}
    for batch in seamark.batches("set", **given):
        batch.save(["before"] * 2)
        if batch.index == 1:
            shard_server.shards.lost(0.0, [INCARNATION], None)
            break
    seen = []
    for batch in seamark.batches("set", **given):
        seen.append(batch.index)
        batch.save(["after"] * 2)
    assert seen == [2, 3, 4]
    assert len(heard(shard_server, CheckpointShard)) >= 2
    assert list(seamark.results(tmp_path / "out").values()) == ["before"] * 4 + ["after"] * 6


def test_a_bad_sample_is_left_out_and_named(shard_server: ShardServer, tmp_path: Path) -> None:
    for batch in seamark.batches("set", size=10, batch_size=2, shard_size=10, out=tmp_path / "out"):
        if 9 in batch.indices:
            batch.fail("no text", kind="poison_input")
        else:
            batch.save(np.ones((len(batch), 3)))
    results = seamark.results(tmp_path / "out")
    assert results.skipped == [9]
    assert results[8].tolist() == [1.0] * 3


def test_results_with_a_gap_are_not_given_without_their_indices(shard_server: ShardServer, tmp_path: Path) -> None:
    for batch in seamark.batches("set", size=20, batch_size=8, out=tmp_path / "out"):
        if {0, 11, 12} & set(batch.indices):
            batch.fail("no text", kind="poison_input")
        else:
            batch.save(named(batch.indices))
    results = seamark.results(tmp_path / "out")
    assert dict(results) == {index: f"sample {index}" for index in range(20) if index not in (0, 11, 12)}
    with pytest.raises(ResultsError, match=r"3 of 20 samples have no result \(0, 11, 12\).*use items\(\)"):
        results.values()


def test_finished_data_sets_keep_no_threads_and_descriptors(shard_server: ShardServer, tmp_path: Path) -> None:
    def held() -> tuple[int, int]:
        return len(os.listdir("/proc/self/task")), len(os.listdir("/proc/self/fd"))

    threads, descriptors = held()
    for number in range(10):
        shards = seamark.shards(f"whole-{number}", size=2, shard_size=1)
        for shard in shards:
            shard.complete()
        assert len(list(shards.results())) == 2
        next(seamark.shards(f"left-{number}", size=1, shard_size=1)).complete()
        for batch in filter(None, seamark.ShardDataset(f"read-{number}", size=1, shard_size=1, batch_size=1)):
            batch.done()
    assert not list(seamark.shards("last", size=0, shard_size=1))
    # The shared memory of the latest ShardDataset has two descriptors.
    wait_for("their end", lambda: held()[0] <= threads and held()[1] <= descriptors + 2)


def test_an_exception_is_reported_with_its_batch_and_a_break_releases_the_shard(
    shard_server: ShardServer, tmp_path: Path
) -> None:
    given = {"size": 10, "batch_size": 2, "out": tmp_path / "out"}
    with pytest.raises(MemoryError) as caught:
        for batch in seamark.batches("set", **given):
            raise MemoryError(str(batch.index))
    failure_reports.report_exception(caught.value)
    (report,) = shard_server.wait_reports(1)
    assert (report.kind, report.batch, report.lease_id) == ("oom", 0, batch.shard.lease_id)
    for batch in seamark.batches("set", **given):
        batch.save([0, 0])
        break
    assert shard_server.shards.status()[0].leased == 0


@pytest.mark.parametrize(
    ("results", "error", "why"),
    [
        ([1], ValueError, "got 1 results for a batch of 2 samples"),
        ("ab", TypeError, "save\\(\\) takes a list with a result for each sample, not a str"),
        ([object(), 1], TypeError, "a result can't be of type object"),
    ],
)
def test_invalid_results_and_a_second_save_are_refused(
    shard_server: ShardServer, tmp_path: Path, results: object, error: type[Exception], why: str
) -> None:
    batch = next(iter(seamark.batches("set", size=4, batch_size=2, out=tmp_path / "out")))
    with pytest.raises(error, match=why):
        batch.save(results)
    batch.save([1, 2])
    with pytest.raises(ShardError, match="save\\(\\) or fail\\(\\) was called for it already"):
        batch.save([1, 2])


def test_a_batch_that_is_neither_saved_nor_failed_is_an_error(shard_server: ShardServer, tmp_path: Path) -> None:
    with pytest.raises(ShardError, match="batch 0: the loop called neither save\\(\\) nor fail\\(\\)"):
        for _ in seamark.batches("set", size=4, batch_size=2, out=tmp_path / "out"):
            pass


def test_the_last_record_of_a_shard_covers_the_skipped_samples_at_its_end(
    shard_server: ShardServer, tmp_path: Path
) -> None:
    for batch in seamark.batches("set", size=4, batch_size=2, shard_size=4, out=tmp_path / "out"):
        batch.save([1, 2]) if batch.index == 0 else batch.fail("no text", kind="poison_input")
    last = max(record for record, _ in records(tmp_path / "out"))
    assert (last.begin, last.start, last.stop, last.end) == (2, 4, 4, 4) == Record(*last)[2:]


@pytest.mark.parametrize(
    ("before", "elapsed", "most"), [(1, 0.01, 2), (400, 0.01, MAX_LEASES), (40, 0.15, 40), (40, 0.8, 10), (1, 60.0, 1)]
)
def test_the_number_of_shards_leased_at_once_follows_the_speed_of_the_process(
    before: int, elapsed: float, most: int
) -> None:
    assert most_at_once(before, elapsed) == most
