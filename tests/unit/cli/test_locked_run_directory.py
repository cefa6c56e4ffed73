"""Commands that start or stop daemons wait for each other."""

from __future__ import annotations

import threading
from pathlib import Path

import pytest

from seamarkd.cli.suite import programs
from seamarkd.cli.suite.programs import locked_run_directory
from seamarkd.config.loading import load
from seamarkd.config.settings import Settings
from seamarkd.remote.errors import CommandError


@pytest.fixture
def settings(tmp_path: Path) -> Settings:
    return load(None, {"HOME": str(tmp_path)}, {"paths.run": str(tmp_path / "run"), "paths.state": str(tmp_path / "s")})


def test_a_command_waits_until_another_one_has_ended(settings: Settings) -> None:
    begun, order = threading.Event(), []

    def second() -> None:
        begun.set()
        with locked_run_directory(settings):
            order.append("second")

    thread = threading.Thread(target=second)
    with locked_run_directory(settings):
        thread.start()
        assert begun.wait(10.0)
        order.append("first")
    thread.join(10.0)
    assert order == ["first", "second"]


def test_a_command_gives_up_if_another_one_keeps_the_lock(settings: Settings, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(programs, "LOCK_TIMEOUT", 0.0)
    with (
        locked_run_directory(settings),
        pytest.raises(CommandError, match="another seamark up, down or restart is running"),
        locked_run_directory(settings),
    ):
        pass
