"""A standalone job watches for a preemption notice, and runs the health checks."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from support.mock_clouds import mock_cloud
from support.standalone import standalone, wait_for

pytestmark = pytest.mark.integration


@pytest.fixture
def script(tmp_path: Path) -> Path:
    path = tmp_path / "script.py"
    path.write_text("import time\nprint('the rank works')\ntime.sleep(100)\n")
    return path


@pytest.mark.parametrize("is_early", [False, True])
def test_a_notice_ends_the_job(tmp_path: Path, script: Path, monkeypatch: pytest.MonkeyPatch, is_early: bool) -> None:
    notice = tmp_path / "notice"
    monkeypatch.setenv("SEAMARK_AGENT_PREEMPTION_NOTICE", str(notice))
    monkeypatch.setenv("SEAMARK_AGENT_HEALTH_CHECKS", "/bin/true")
    if is_early:
        notice.touch()
    with standalone(tmp_path, "--preload", "none", script=script) as run:
        wait_for("the rank", lambda: is_early or "the rank works" in run.logs(), 30)
        notice.touch()
        assert run.finish(30) == 143
        assert f"preempted: preemption notice {notice}" in run.text()


def test_a_failing_check_ends_the_job(tmp_path: Path, script: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SEAMARK_AGENT_HEALTH_CHECKS", "/bin/false")
    with standalone(tmp_path, "--preload", "none", script=script) as run:
        assert run.finish(30) == 1
        assert "a health check of this host fails (false: exit code 1): repair" in run.text()


def test_the_notice_of_a_cloud_ends_the_job(tmp_path: Path, script: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with mock_cloud("aws") as cloud:
        monkeypatch.setenv("SEAMARK_AGENT_PREEMPTION_NOTICE", cloud.source)
        with standalone(tmp_path, "--preload", "none", script=script) as run:
            wait_for("the rank", lambda: "the rank works" in run.logs(), 30)
            cloud.interrupt_spot(time.time() + 120)
            assert run.finish(30) == 143
