"""``seamark run --standalone`` as a launcher: its output, its terminal and its signals."""

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from support.proofs import size
from support.standalone import standalone, wait_for

pytestmark = pytest.mark.integration

SCRIPT = """
import os, pathlib, time

here = pathlib.Path(__file__).parent
(here / f"up-{os.environ['RANK']}").touch()
while not (here / "finish").exists():
    time.sleep(0.01)
print("more than a pipe holds\\n" * 10_000, flush=True)
(here / "printed").touch()
"""
SAVES = """
import os, pathlib, sys, time
import seamark

here, rank = pathlib.Path(__file__).parent, os.environ["RANK"]
seamark.preempted()
(here / f"up-{rank}").touch()
while not seamark.preempted():
    time.sleep(0.01)
time.sleep(float(sys.argv[1]))
(here / f"saved-{rank}").touch()
sys.exit(143)
"""
SAVING = size("0.5", "26")
"""Seconds that it takes each rank to save; 26 is as long as it may."""
PLAIN = ("--preload", "none", "--restart-policy", "any-failed")


def fifo(home: Path) -> int:
    """A pipe with a name, which has a reader as long as this descriptor is open."""
    os.mkfifo(home / "pipe")
    return os.open(home / "pipe", os.O_RDWR | os.O_NONBLOCK)


def gone_reader(home: Path) -> tuple[str, Callable[[], None]]:
    pipe = fifo(home)
    return str(home / "pipe"), lambda: os.close(pipe)


def sleeping_reader(home: Path) -> tuple[str, Callable[[], None]]:
    pipe = fifo(home)

    def fill() -> None:
        with suppress(BlockingIOError):
            while True:
                os.write(pipe, b"x")
        threading.Thread(target=end_after_script, daemon=True).start()

    def end_after_script() -> None:
        # The command waits for its reader, so that no line is lost. The script must not.
        wait_for("the script's end", (home / "printed").exists)
        os.close(pipe)

    return str(home / "pipe"), fill


def closed_terminal(home: Path) -> tuple[str, Callable[[], None]]:
    screen, terminal = os.openpty()
    name = os.ttyname(terminal)

    def close() -> None:
        os.close(terminal)
        os.close(screen)

    return name, close


def full_disk(home: Path) -> tuple[str, Callable[[], None]]:
    return "/dev/full", lambda: None


def closed(home: Path) -> tuple[str, Callable[[], None]]:
    return "&-", lambda: None


@pytest.mark.parametrize("lost", [gone_reader, sleeping_reader, closed_terminal, full_disk, closed])
def test_a_job_outlives_the_output_of_its_launcher(
    tmp_path: Path, lost: Callable[[Path], tuple[str, Callable[[], None]]]
) -> None:
    script = tmp_path / "script.py"
    script.write_text(SCRIPT)
    target, lose = lost(tmp_path)
    prefix = ("sh", "-c", f'exec "$@" >{target} 2>{target}', "sh")
    with standalone(tmp_path, *PLAIN, script=script, prefix=prefix, quiet=False) as run:
        wait_for("the rank", (tmp_path / "up-0").exists)
        lose()
        # Its end is an error that the daemons log.
        killed = run.keeper()
        killed.kill()
        launcher = psutil.Process(run.process.pid)
        wait_for("another keeper", lambda: any(one != killed for one in launcher.children()))
        (tmp_path / "finish").touch()
        assert run.finish(30.0) == 0, run.logs()


@pytest.mark.proof
def test_sigterm_leaves_the_ranks_time_to_save_and_ends_with_the_last(tmp_path: Path) -> None:
    script = tmp_path / "script.py"
    script.write_text(SAVES)
    with standalone(tmp_path, *PLAIN, "--nproc-per-node", "2", script=script, arguments=(SAVING,)) as run:
        wait_for("both ranks", lambda: all((tmp_path / f"up-{rank}").exists() for rank in range(2)))
        began = time.monotonic()
        for _ in range(2):  # as timeout(1) does
            run.process.send_signal(signal.SIGTERM)
            time.sleep(0.1)
        assert run.finish() == 143, run.text() + run.logs()
        assert all((tmp_path / f"saved-{rank}").exists() for rank in range(2)), run.text() + run.logs()
        assert time.monotonic() - began < float(SAVING) + 10.0, "it ends with the last rank"
        assert run.text().count("30 s to save") == 1


def test_a_rank_that_saves_for_longer_than_the_shutdown_timeout_is_killed(tmp_path: Path) -> None:
    script = tmp_path / "script.py"
    script.write_text(SAVES)
    with standalone(tmp_path, *PLAIN, "--shutdown-timeout", "1", script=script, arguments=("25",)) as run:
        wait_for("the rank", (tmp_path / "up-0").exists)
        run.process.send_signal(signal.SIGTERM)
        assert run.finish() == 143, run.text() + run.logs()
        assert " 1 s to save" in run.text()
        assert not (tmp_path / "saved-0").exists()


def test_a_script_that_is_a_link_finds_the_files_beside_the_link(tmp_path: Path) -> None:
    """As Python does, and so torchrun. Modules come from the directory of the script itself."""
    (tmp_path / "code").mkdir()
    (tmp_path / "code" / "neighbour.py").touch()
    (tmp_path / "code" / "script.py").write_text("import neighbour, pathlib; pathlib.Path(__file__ + '.ran').touch()")
    (tmp_path / "link.py").symlink_to(tmp_path / "code" / "script.py")
    with standalone(tmp_path, *PLAIN, script=tmp_path / "link.py") as run:
        assert run.finish() == 0, run.logs()
    assert (tmp_path / "link.py.ran").exists()


def test_the_name_of_a_job_may_begin_with_a_dash(tmp_path: Path) -> None:
    (script := tmp_path / "-t.py").touch()
    with standalone(tmp_path, *PLAIN, name="", script=script) as run:
        assert run.finish() == 0, run.text()
        assert "job -t-" in run.text()


def test_a_hidden_script_needs_no_name_for_its_job(tmp_path: Path) -> None:
    (script := tmp_path / ".train.py").touch()
    with standalone(tmp_path, *PLAIN, name="", script=script) as run:
        assert run.finish() == 0, run.text()
        assert "job train-" in run.text()
