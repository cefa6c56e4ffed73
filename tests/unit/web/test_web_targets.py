"""Without a cluster, the page shows a standalone job."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from seamarkd.config.loading import load
from seamarkd.web.targets import Target, Targets, choose

RUNNING = {"new": "ipc:///run/b/coordinator", "old": "ipc:///run/a/coordinator"}


@pytest.mark.parametrize(
    ("shown", "wanted", "job", "other"),
    [("", "", "new", "old"), ("old", "", "old", "new"), ("ended", "", "new", "old"), ("", "old", "old", "new")],
)
def test_a_job_is_shown_until_it_ends_and_the_others_are_named(shown: str, wanted: str, job: str, other: str) -> None:
    choice = choose(RUNNING, Target("", "", "", job=shown), wanted)
    assert (choice.target.job, choice.target.coordinator, choice.nothing) == (job, RUNNING[job], "")
    assert f"on this host: {other}." in choice.note


def test_a_job_that_was_asked_for_is_not_replaced_by_another() -> None:
    assert choose(RUNNING, Target("", "", ""), "typo").nothing.startswith("The job typo does not run on this host")


def test_a_cluster_that_has_run_stays_on_the_page(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    targets = Targets(load(None, {"XDG_RUNTIME_DIR": str(tmp_path)}, {}))
    assert targets.look(targets.cluster).nothing.startswith("No job and no cluster")
    (path := Path(targets.cluster.coordinator.removeprefix("ipc://"))).parent.mkdir(exist_ok=True)
    with socket.create_server(str(path), family=socket.AF_UNIX):
        assert not targets.look(targets.cluster).nothing
    assert not targets.look(targets.cluster).nothing
