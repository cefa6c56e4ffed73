"""Which earlier run ``seamark run`` continues if it has no --name."""

from __future__ import annotations

from pathlib import Path

import pytest
from click.testing import CliRunner

from seamark.protocol.messages import Dataset, StoreAddress
from seamarkd.cli.run.command import run
from seamarkd.cli.run.unfinished_run import unfinished_run
from seamarkd.config.directories import standalone_directory
from seamarkd.coordinator.model.effects import Persist
from seamarkd.coordinator.model.job import JobRecord
from seamarkd.coordinator.shards.records import ShardChanges
from seamarkd.coordinator.storage.sqlite import Database
from support.job_specs import job_spec

ARGV = ["/infer.py", "--out", "/out"]


def leave(
    home: Path, name: str, state: str, *, shards: bool = True, argv: list[str] = ARGV, cwd: str = "/here"
) -> None:
    """What a run of this command leaves."""
    (home / name).mkdir()
    spec = job_spec(name, argv=argv, cwd=cwd)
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
    ("options", "name"),
    [("", ".infer-ffff"), ("--resume", ".infer-12ab"), ("--resume --books copies", ".infer")],
)
def test_a_job_is_named_after_its_last_run_or_with_copies_after_its_script(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, options: str, name: str
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("secrets.token_hex", lambda size: "ff" * size)
    # A name with a leading dot is refused, which shows the name and starts no job.
    (script := tmp_path / ".infer.py").touch()
    leave(standalone_directory(), ".infer-12ab", "FAILED", argv=[str(script)], cwd=str(tmp_path))
    assert f"--name {name}: " in CliRunner().invoke(run, ["--standalone", *options.split(), str(script)]).output
