"""What runs in a suite is seen from a host that has none of its files: logs, events and status."""

from __future__ import annotations

import getpass
import json
import os
import pty
import select
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime, timedelta
from pathlib import Path

import pytest

from support.standalone import SEAMARK, Run, wait_for
from support.suite import Suite, suite

pytestmark = pytest.mark.suite

SCRIPT = """
import os, pathlib, sys, time
HERE = pathlib.Path(__file__).parent
rank = os.environ["RANK"]
print("begins", rank, flush=True)
while not (HERE / "stop").exists():
    time.sleep(0.01)
    if rank == "1" and (HERE / "fail").exists():
        (HERE / "fail").unlink()
        print("last words", flush=True)
        sys.exit(3)
    if (HERE / "more").exists() and not (HERE / f"told-{rank}").exists():
        print("more of", rank, flush=True)
        (HERE / f"told-{rank}").touch()
sys.exit(3 if rank == "1" else 0)
"""
PLAIN = ("--preload", "none", "--nnodes", "2", "--restart-policy", "any-failed", "--max-restarts", "0")


@pytest.fixture(scope="module")
def one(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Suite]:
    with suite(tmp_path_factory.mktemp("a"), agents=2, slots=1) as made:
        yield made


@contextmanager
def running(one: Suite, home: Path, name: str, *options: str) -> Iterator[Run]:
    home.mkdir(exist_ok=True)
    (home / "script.py").write_text(SCRIPT)
    run = one.run(home, *PLAIN, *options, name=name, script=home / "script.py")
    try:
        logs = one.state / "jobs" / name / "logs"
        wait_for("both ranks", lambda: run.check_alive() or all((logs / f"rank_{r}.log").exists() for r in (0, 1)))
        wait_for("their output", lambda: all((logs / f"rank_{r}.log").stat().st_size for r in (0, 1)))
        yield run
    finally:
        (home / "stop").touch()
        run.close()


def elsewhere(home: Path) -> dict[str, str]:
    """The environment of a host that shares no file with the suite."""
    return {"XDG_STATE_HOME": str(home / "elsewhere"), "XDG_RUNTIME_DIR": str(home / "elsewhere-run")}


def test_the_output_of_all_ranks_is_printed_and_followed_on_another_host(one: Suite, tmp_path: Path) -> None:
    there = elsewhere(tmp_path)
    followed = (tmp_path / "followed").open("w+")
    with running(one, tmp_path, "far") as run:
        assert one.command("logs", "far", **there) == "[rank 0] begins 0\n[rank 1] begins 1\n"
        assert one.command("logs", "far", "--rank", "1", "-n", "1", **there) == "[rank 1] begins 1\n"
        assert "has no rank 7 in this cluster; ranks here: 0, 1" in one.command(
            "logs", "far", "--rank", "7", code=64, **there
        )
        command = [*SEAMARK, "logs", "far", "-f"]
        with subprocess.Popen(command, env=one.env | there, stdout=followed) as following:
            try:
                wait_for("the first lines", lambda: "begins 1" in (tmp_path / "followed").read_text())
                (tmp_path / "more").touch()
                wait_for("rank 0", lambda: "[rank 0] more of 0\n" in (tmp_path / "followed").read_text())
                wait_for("rank 1", lambda: "[rank 1] more of 1\n" in (tmp_path / "followed").read_text())
            finally:
                following.terminate()
        (tmp_path / "stop").touch()
        assert run.finish() == 1, run.text()
    followed.close()
    here = one.command("logs", "far")
    assert one.command("logs", "far", **there) == here, "also after the end, and no file that both agents see twice"
    assert one.command("logs", "far", "--failed", **there).splitlines()[0] == "[rank 1] begins 1"
    assert "there is no job named other" in one.command("logs", "other", code=64, **there)


def test_who_follows_on_another_host_sees_the_last_lines_before_a_restart_of_all_ranks(
    one: Suite, tmp_path: Path
) -> None:
    followed = tmp_path / "followed"
    command = [*SEAMARK, "logs", "again", "--rank", "1", "-f"]
    with running(one, tmp_path, "again", "--max-restarts", "1"), followed.open("w") as output:
        with subprocess.Popen(command, env=one.env | elsewhere(tmp_path), stdout=output) as following:
            try:
                wait_for("the first line", lambda: "begins 1" in followed.read_text())
                (tmp_path / "fail").touch()
                wait_for("the restart", lambda: followed.read_text().count("begins 1") == 2)
            finally:
                following.terminate()
        assert followed.read_text().splitlines() == ["[rank 1] begins 1", "[rank 1] last words", "[rank 1] begins 1"]


def test_an_agent_that_does_not_answer_is_named_and_the_others_are_shown(one: Suite, tmp_path: Path) -> None:
    there, followed = elsewhere(tmp_path), tmp_path / "followed"
    with running(one, tmp_path, "half"):
        agent = one.programs()["agent-1"]
        os.kill(agent.pid, signal.SIGSTOP)
        try:
            done = one.call("logs", "half", **there)
            command = [*SEAMARK, "logs", "half", "-f"]
            with (
                followed.open("w") as output,
                subprocess.Popen(command, env=one.env | there, stdout=output, stderr=output) as following,
            ):
                try:
                    wait_for("the first lines", lambda: "begins 1" in followed.read_text())
                    (tmp_path / "more").touch()
                    wait_for("new lines", lambda: "more of" in followed.read_text())
                finally:
                    following.terminate()
            assert "the coordinator does not answer" not in followed.read_text()
        finally:
            os.kill(agent.pid, signal.SIGCONT)
        assert done.returncode == 0
        assert "[rank 0] begins 0\n" in done.stdout
        assert "no logs of node host-1: " in done.stderr


def test_a_job_shows_its_user_and_who_has_the_slots_that_it_waits_for(one: Suite, tmp_path: Path) -> None:
    with running(one, tmp_path / "first", "first"):
        waiting = one.run(tmp_path / "second", *PLAIN, name="second", script=tmp_path / "first/script.py")
        try:
            wait_for("it to wait", lambda: "waits for 2 nodes" in waiting.text())
            details = one.status()["coordinator"]["details"]
            assert details["first"]["user"] == details["second"]["user"] == getpass.getuser()
            assert (details["second"]["lacks"], details["second"]["holders"][0]["job"]) == (2, "first")
            said = " ".join(one.command("status", COLUMNS="250", **elsewhere(tmp_path)).split())
            assert "; lacks 2 slots on " in said
            assert ", used by first (2)" in said
        finally:
            one.command("cancel", "second")
            waiting.close()


def test_events_have_dates_and_outlive_the_lighthouse(one: Suite, tmp_path: Path) -> None:
    there = elsewhere(tmp_path)
    with running(one, tmp_path, "faulty") as run:
        (tmp_path / "stop").touch()
        assert run.finish() == 1, run.text()

    def failures() -> list[dict[str, object]]:
        printed = map(json.loads, one.call("events", "faulty", "--json", **there).stdout.splitlines())
        return [event for event in printed if event["event"] == "failure" and event["failure"]["rank"] == 1]

    (before,) = failures()
    one.kill("lighthouse")
    one.wait_healthy()
    (after,) = failures()
    first, second = (datetime.fromisoformat(str(event["time"])) for event in (before, after))
    assert abs(second - first) < timedelta(seconds=5)
    assert "rank 1 on host" in one.command("events", "faulty", "--since", "600", **there)
    assert one.command("events", "faulty", "--since", "0", **there) == ""


def test_the_live_view_outlives_a_daemon_and_ends_with_ctrl_c(one: Suite, tmp_path: Path) -> None:
    terminal, own = pty.openpty()
    env = one.env | elsewhere(tmp_path) | {"TERM": "xterm", "COLUMNS": "80", "LINES": "40", "NO_COLOR": "1"}
    shown = b""

    def shows(text: str) -> bool:
        nonlocal shown
        while select.select([terminal], [], [], 0.0)[0]:
            shown += os.read(terminal, 1 << 16)
        return text.encode() in shown

    with running(one, tmp_path, "seen"):
        command = [sys.executable, "-m", "seamarkd.cli", "status", "--watch"]
        with subprocess.Popen(command, env=env, stdin=own, stdout=own, stderr=own, start_new_session=True) as watching:
            try:
                wait_for("the job", lambda: shows("seen"))
                with one.without("lighthouse"):
                    shown = b""
                    wait_for("the lighthouse to be missed", lambda: shows("lighthouse unreachable"))
                shown = b""
                wait_for("the lighthouse", lambda: shows("lighthouse up"))
                watching.send_signal(signal.SIGINT)
                # It writes until its end, and waits if the terminal is not read.
                wait_for("its end", lambda: shows("") and watching.poll() is not None)
                assert watching.returncode == 130
            finally:
                watching.kill()
    os.close(own)
    assert b"Traceback" not in shown
    assert b"\x1b[31m" not in shown
    os.close(terminal)
