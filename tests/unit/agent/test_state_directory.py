"""What an agent stores for its next start, and when the next start uses it."""

from __future__ import annotations

import errno
import itertools
import logging
from pathlib import Path

import pytest

from seamarkd.agent.host import state_directory
from seamarkd.agent.host.state_directory import JobRecord, JobRecords, StateDirectory, keep_for, state_directory_of
from seamarkd.agent.rules.state import Job, ProcessId
from seamarkd.common.host_clock import boot_id
from seamarkd.errors import StateError
from support.file_size_limit import file_size_limit
from support.job_specs import job_spec

SPEC = job_spec("a/b")
RECORD = JobRecord(Job("a/b", SPEC, allowance=3), "/run/keeper", ProcessId(7, 15))


# --- records of jobs


def test_a_record_is_read_until_it_is_removed(tmp_path: Path) -> None:
    records = JobRecords(tmp_path / "jobs")
    records.write(RECORD)
    assert JobRecords(tmp_path / "jobs").read() == [RECORD]
    records.remove("a/b")
    assert records.read() == []


def test_the_unfinished_file_of_a_killed_agent_is_removed(tmp_path: Path) -> None:
    records = JobRecords(tmp_path / "jobs")
    (tmp_path / "jobs" / "a%2Fb.tmp").write_text("its environment")
    assert records.read() == []
    assert list((tmp_path / "jobs").iterdir()) == []


def test_after_a_failed_write_the_error_is_logged_and_the_old_record_stays(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    records = JobRecords(tmp_path / "jobs")
    records.write(RECORD)
    with caplog.at_level(logging.ERROR), file_size_limit(10):
        records.write(JobRecord(Job("a/b", SPEC, allowance=2), "/run/keeper"))
    assert f"[Errno {errno.EFBIG}]" in caplog.text
    assert records.read() == [RECORD]


# --- the directory


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    return state_directory_of(tmp_path, "gpu-01", "tcp://head:29712")


def names(directory: Path) -> set[str]:
    return {path.name for path in directory.rglob("*") if path.is_file()}


def start_agent(directory: Path, run: Path, boot: str) -> int:
    """The epoch of an agent that starts and ends."""
    agent = StateDirectory(directory, run, boot)
    agent.close()
    return agent.epoch


def test_each_node_of_each_suite_has_its_own_directory(tmp_path: Path) -> None:
    directories = {
        state_directory_of(tmp_path, node, coordinator)
        for node in ("a", "a/b", "n" * 300)
        for coordinator in ("tcp://head:29712", "tcp://head:1")
    }
    assert len(directories) == 6
    assert all(path.parent == tmp_path / "agents" and len(path.name) < 255 for path in directories)


def test_a_reboot_removes_the_records(directory: Path, tmp_path: Path) -> None:
    assert start_agent(directory, tmp_path, "first") == 1
    JobRecords(directory / "jobs").write(JobRecord(Job("train", SPEC), "/run/keeper"))
    (directory / "draining").write_text("new driver")
    (directory / "jobs" / "mine.json").write_text("[1]")
    assert start_agent(directory, tmp_path, "first") == 2
    assert {"train.json", "draining"} <= names(directory)
    assert start_agent(directory, tmp_path, "second") == 3, "keepers obey the agent that was started last"
    assert names(directory) == {"boot", "epoch", "lock", "mine.json", "release"}


def test_a_node_that_changes_its_suite_keeps_its_records(directory: Path, tmp_path: Path) -> None:
    heads = ("tcp://head:29712", "tcp://new:29712", "tcp://head:29712")
    assert start_agent(directory, tmp_path, "boot") == 1
    JobRecords(directory / "jobs").write(RECORD)
    for epoch, (former, new) in enumerate(itertools.pairwise(heads), 2):
        keep_for(tmp_path, "gpu-01", former, new)
        found = state_directory_of(tmp_path, "gpu-01", new)
        assert found == directory, "the jobs import their copy of Seamark by this path"
        assert start_agent(found, tmp_path, "boot") == epoch
        assert JobRecords(found / "jobs").read() == [RECORD]


def test_an_epoch_that_the_other_suite_knows_is_not_used_again(directory: Path, tmp_path: Path) -> None:
    other = state_directory_of(tmp_path, "gpu-01", "tcp://other:29712")
    for _ in range(5):
        start_agent(other, tmp_path, "boot")
    start_agent(directory, tmp_path, "boot")
    keep_for(tmp_path, "gpu-01", "tcp://head:29712", "tcp://other:29712")
    assert start_agent(state_directory_of(tmp_path, "gpu-01", "tcp://other:29712"), tmp_path, "boot") > 5


def test_an_upgrade_removes_the_records_and_keeps_the_drain(directory: Path, tmp_path: Path) -> None:
    start_agent(directory, tmp_path, "boot")
    JobRecords(directory / "jobs").write(RECORD)
    (directory / "draining").write_text("new driver")
    (directory / "release").write_text("99.0.0")
    assert start_agent(directory, tmp_path, "boot") == 2
    assert names(directory) == {"boot", "draining", "epoch", "lock", "release"}


def test_two_agents_never_share_a_directory(directory: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state_directory, "LOCK_TIMEOUT", 0.0)
    first = StateDirectory(directory, tmp_path)
    with pytest.raises(StateError, match=r"another agent of this node.*agent\.node"):
        StateDirectory(directory, tmp_path)
    first.close()
    StateDirectory(directory, tmp_path).close()


# --- the boot id


def test_the_boot_id_stays_the_same() -> None:
    assert boot_id() == boot_id()
    assert len(boot_id().split()) == 3


def test_a_restarted_container_has_another_boot_id(tmp_path: Path) -> None:
    def host(name: str, started: int) -> str:
        proc = tmp_path / name
        (proc / "sys/kernel/random").mkdir(parents=True)
        (proc / "sys/kernel/random/boot_id").write_text("77-aa\n")
        (proc / "1").mkdir()
        (proc / "1/stat").write_text("1 (init (1)) S " + " ".join(map(str, range(4, 22))) + f" {started} 0\n")
        (proc / "self/ns").mkdir(parents=True)
        (proc / "self/ns/pid").symlink_to("pid:[4026531836]")
        return boot_id(proc)

    assert host("a", 5) == "77-aa pid:[4026531836] 5"
    assert host("b", 5) != host("c", 9000)
