"""Which earlier run ``seamark run`` continues if it has no --name."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from seamark._protocol.messages import Dataset, StoreAddress
from seamarkd.cli.run.command import default_name
from seamarkd.cli.run.unfinished_run import unfinished_run
from seamarkd.coordinator.model.effects import Persist
from seamarkd.coordinator.model.jobs.record import JobRecord
from seamarkd.coordinator.shards.records import ShardChanges
from seamarkd.coordinator.storage.sqlite import Database
from support.job_specs import job_spec

ARGV = ["/infer.py", "--out", "/out"]


def leave(home: Path, name: str, state: str, *, shards: bool = True) -> None:
    """What a run of this command leaves."""
    (home / name).mkdir()
    spec = job_spec(name, argv=ARGV, cwd="/here")
    record = JobRecord(spec, state, 0, 0, 0, 0, "", [], StoreAddress(), "", 0, [])  # type: ignore[arg-type]
    datasets = {7: Dataset("d", 4, 1)} if shards else {}
    with Database(home / name / "manifest.db", standalone=True) as manifest:
        manifest.commit([Persist(record, ())], [ShardChanges(name, datasets, {}, {}, {})])


@pytest.mark.parametrize(
    ("state", "shards", "found"),
    [("RUNNING", True, True), ("FAILED", True, True), ("SUCCEEDED", True, False), ("FAILED", False, False)],
)
def test_only_a_run_that_has_left_shards_is_continued(tmp_path: Path, state: str, shards: bool, found: bool) -> None:
    leave(tmp_path, "infer-12ab", state, shards=shards)
    assert unfinished_run(tmp_path, "infer", ARGV, "/here") == ("infer-12ab" if found else "")


def test_runs_of_other_commands_and_unreadable_files_are_skipped(tmp_path: Path) -> None:
    assert unfinished_run(tmp_path, "infer", ARGV, "/here") == ""
    leave(tmp_path, "infer-12ab", "FAILED")
    (tmp_path / "infer-34cd").mkdir()
    (tmp_path / "infer-34cd" / "manifest.db").write_text("notes")
    assert unfinished_run(tmp_path, "infer", [*ARGV, "--more"], "/here") == ""
    assert unfinished_run(tmp_path, "infer", ARGV, "/elsewhere") == ""
    assert unfinished_run(tmp_path, "train", ARGV, "/here") == ""
    assert unfinished_run(tmp_path, "infer", ARGV, "/here") == "infer-12ab"


@pytest.mark.parametrize(
    ("continues", "has_copies", "name"), [(False, False, "infer-...."), (True, False, "last"), (True, True, "infer")]
)
def test_a_job_is_named_after_its_last_run_or_with_copies_after_its_script(continues, has_copies, name) -> None:
    assert re.fullmatch(name, default_name("infer", "last", continues=continues, has_copies=has_copies))
