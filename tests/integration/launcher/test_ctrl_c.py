"""Ctrl-C raises KeyboardInterrupt in the ranks and keeps the run's state, and quitting a debugger ends the job."""

from __future__ import annotations

import os
import pty
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from seamarkd.agent.rules.signals import handles
from support.checkout import PROGRAMS
from support.standalone import DEADLINE, SEAMARK, TORCH, descendants_of, torchrun, wait_for

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600)]

TRAINING = PROGRAMS / "interrupted_training.py"
TWO_RANKS = ("--nproc-per-node", "2", "--auto-resume")
NO_TORCH = ("--preload", "none")
NESTED_TORCHRUN = (sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr", "127.0.0.1")
WAITS = """
import time

try:
    print("waits")
    time.sleep(600)
except KeyboardInterrupt:
    print("interrupted")
    {then}
"""
SAVES_AT_SIGTERM = """
import time, seamark

seamark.preempted()
print("waits")
while not seamark.preempted():
    time.sleep(0.01)
print("saves")
"""
WRAPPED = """
import time, seamark

@seamark.Wrapper()
def train():
    try:
        print("waits")
        {body}
    finally:
        print("cleans up")

train()
"""
SHARDS = """
import os, time, seamark

for shard in seamark.shards("numbers", size=3, shard_size=1):
    with shard:
        print("shard", shard.number)
        if str(shard.number) == os.environ["BLOCKED"]:
            time.sleep(600)
        shard.complete()
"""
HASTY_LAUNCHER = """
import subprocess, sys

subprocess.Popen([sys.executable, "-c", sys.argv[1]]).wait()
"""
DEBUGS = """
import sys

print("script begins")
try:
    breakpoint()
    print("goes on")
except Exception:
    sys.exit(7)
"""


class Terminal:
    """A terminal in which ``seamark run --standalone`` runs."""

    def __init__(self, process: subprocess.Popen[bytes], screen: int) -> None:
        self._process, self._screen, self._shown = process, screen, b""

    @property
    def text(self) -> str:
        with suppress(BlockingIOError):
            while self._process.returncode is None and (piece := os.read(self._screen, 65_536)):
                self._shown += piece
        return self._shown.decode()

    def wait(self, condition: Callable[[], object]) -> None:
        try:
            wait_for("the condition", lambda: self.text and condition(), 3 * DEADLINE)
        except AssertionError:
            pytest.fail(self.text)

    def see(self, text: str, times: int = 1) -> None:
        self.wait(lambda: self.text.count(text) >= times)

    def type(self, text: str) -> None:
        os.write(self._screen, text.encode())

    def quit_pdb(self, typed: str) -> None:
        self.type(typed)
        if sys.version_info >= (3, 14):
            self.see("Quit anyway? [y/n]")
            self.type("y\n")

    def press_ctrl_c(self) -> None:
        self._process.send_signal(signal.SIGINT)

    def press_ctrl_z_and_enter_fg(self) -> None:
        status = Path(f"/proc/{self._process.pid}/status")
        self.wait(lambda: handles(self._process.pid, signal.SIGTSTP))
        self._process.send_signal(signal.SIGTSTP)
        self.wait(lambda: "T (stopped)" in status.read_text())
        self._process.send_signal(signal.SIGCONT)

    def exit_code(self) -> int:
        self.wait(lambda: os.waitid(os.P_PID, self._process.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT))
        assert self.text, "this reads the last lines, before the terminal is closed"
        return self._process.wait()


@contextmanager
def terminal(home: Path, *arguments: str | Path, **variables: str) -> Iterator[Terminal]:
    screen, device = pty.openpty()
    os.set_blocking(screen, False)
    places = {"XDG_RUNTIME_DIR": str(home / "run"), "XDG_STATE_HOME": str(home / "state")}
    env = os.environ | places | {"TERM": "xterm", "NO_COLOR": "1"} | variables
    command = [*SEAMARK, "run", "--standalone", *arguments]
    streams = dict.fromkeys(("stdin", "stdout", "stderr"), device)
    process = subprocess.Popen(command, env=env, cwd=home, process_group=0, **streams)
    try:
        yield Terminal(process, screen)
    finally:
        process.terminate()
        process.wait(DEADLINE)
        os.close(screen)
        os.close(device)
    wait_for("processes of the run to end", lambda: not descendants_of(str(home)), 20.0)


def written(home: Path, source: str) -> Path:
    (home / "script.py").write_text(source)
    return home / "script.py"


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory: pytest.TempPathFactory) -> str:
    home = tmp_path_factory.mktemp("undisturbed")
    torchrun(TRAINING, "evaluates", str(home))
    return (home / "result-0").read_text()


def check_resume(home: Path, command: tuple[str | Path, ...], undisturbed: str) -> None:
    (home / "pause").unlink()
    with terminal(home, *command) as second:
        assert second.exit_code() == 0, second.text
    assert "the training continues from" in second.text
    assert "warning" not in second.text
    assert (home / "result-0").read_text() == undisturbed


@pytest.mark.parametrize(
    ("mode", "launcher"),
    [
        ("evaluates", TWO_RANKS),
        pytest.param("goes-on", TWO_RANKS, marks=pytest.mark.long),
        pytest.param("flag", TWO_RANKS, marks=pytest.mark.long),
        pytest.param(
            "evaluates", ("--auto-resume", "--", *NESTED_TORCHRUN, "--nproc-per-node", "2"), marks=pytest.mark.long
        ),
    ],
    ids=["evaluates", "goes-on", "flag", "nested-torchrun"],
)
def test_the_script_handles_ctrl_c_within_an_update_and_the_same_command_resumes(
    tmp_path: Path, undisturbed: str, mode: str, launcher: tuple[str, ...]
) -> None:
    (tmp_path / "pause").touch()
    command = (*launcher, TRAINING, mode, tmp_path)
    with terminal(tmp_path, *command) as first:
        first.wait(lambda: len([*tmp_path.glob("paused-*")]) == 2)
        first.press_ctrl_c()
        assert first.exit_code() == 130, first.text
    assert first.text.count("script begins") == 2
    assert len([*tmp_path.glob("result-*")]) == 2, first.text
    assert (tmp_path / "result-0").read_text() != undisturbed
    saved = {path: path.read_bytes() for path in tmp_path.glob("interrupted-*")}
    assert len(saved) == (2 if mode == "evaluates" else 0)
    check_resume(tmp_path, command, undisturbed)
    assert all(path.read_bytes() == content for path, content in saved.items())


def test_a_later_ctrl_c_kills_a_rank_that_does_not_end(tmp_path: Path) -> None:
    script = written(tmp_path, WAITS.format(then="time.sleep(600)"))
    with terminal(tmp_path, *NO_TORCH, "--shutdown-timeout", "600", script) as run:
        run.see("waits")
        run.press_ctrl_c()
        run.see("interrupted")
        run.wait(lambda: "the ranks are killed" in run.text or run.press_ctrl_c())
        assert run.exit_code() == 130
    assert "Traceback" not in run.text, "the rank is interrupted only once"


def test_a_rank_keeps_its_time_after_its_launcher_has_exited(tmp_path: Path) -> None:
    rank = WAITS.format(
        then="import os\n    while os.getppid() == parent: time.sleep(0.01)\n    os.system('sleep 1; echo saved')"
    )
    command = ("--", sys.executable, written(tmp_path, HASTY_LAUNCHER), f"import os; parent = os.getppid()\n{rank}")
    with terminal(tmp_path, *NO_TORCH, *command) as run:
        run.see("waits")
        run.press_ctrl_c()
        assert run.exit_code() == 130
    assert "saved" in run.text.splitlines()


def test_ctrl_z_says_that_the_ranks_keep_running(tmp_path: Path) -> None:
    with terminal(tmp_path, *NO_TORCH, written(tmp_path, WAITS.format(then=""))) as run:
        run.see("waits")
        for times in (1, 2):
            run.press_ctrl_z_and_enter_fg()
            run.see("the training continues", times)
        run.press_ctrl_c()
        assert run.exit_code() == 130


def test_a_shard_that_is_interrupted_is_done_by_the_next_job(tmp_path: Path) -> None:
    command = (*NO_TORCH, "--independent", written(tmp_path, SHARDS))
    with terminal(tmp_path, *command, BLOCKED="1") as first:
        first.see("shard 1")
        first.press_ctrl_c()
        assert first.exit_code() == 130
    with terminal(tmp_path, *command, BLOCKED="") as second:
        assert second.exit_code() == 0, second.text
    assert [f"shard {number}\r" in second.text for number in range(3)] == [False, True, True]


def test_a_script_that_saves_at_sigterm_gets_that_signal(tmp_path: Path) -> None:
    with terminal(tmp_path, *NO_TORCH, written(tmp_path, SAVES_AT_SIGTERM)) as run:
        run.see("waits")
        run.press_ctrl_c()
        assert run.exit_code() == 130
    assert "saves" in run.text.splitlines()


def test_ctrl_c_ends_a_wrapped_function_without_a_restart(tmp_path: Path) -> None:
    script = written(tmp_path, WRAPPED.format(body="time.sleep(600)"))
    with terminal(tmp_path, *TORCH, "--nproc-per-node", "2", script) as run:
        run.see("waits", 2)
        run.press_ctrl_c()
        assert run.exit_code() == 130
    assert (run.text.count("waits\r"), run.text.count("cleans up\r")) == (2, 2), run.text


@pytest.mark.parametrize("typed", ["q\n", "\x04"], ids=["quit", "eof"])
def test_ctrl_c_stays_at_the_prompt_and_quitting_ends_the_job(tmp_path: Path, typed: str) -> None:
    with terminal(tmp_path, *NO_TORCH, written(tmp_path, DEBUGS)) as run:
        run.see("(Pdb) ")
        run.press_ctrl_c()
        run.see("(Pdb) ", 2)
        assert "KeyboardInterrupt" in run.text
        run.quit_pdb(typed)
        assert run.exit_code() == 3, run.text
    assert run.text.count("script begins") == 1
    assert "the debugger was quit" in run.text


@pytest.mark.long
def test_quitting_the_debugger_in_a_wrapped_function_ends_the_job(tmp_path: Path) -> None:
    with terminal(tmp_path, *TORCH, written(tmp_path, WRAPPED.format(body="breakpoint(); time.sleep(0)"))) as run:
        run.see("(Pdb) ")
        run.quit_pdb("q\n")
        assert run.exit_code() == 3, run.text
    assert run.text.count("(Pdb) ") == 1


@pytest.mark.long
def test_quitting_torchs_debugger_ends_all_ranks_and_keeps_the_state(tmp_path: Path, undisturbed: str) -> None:
    (tmp_path / "pause").touch()
    command = (*TWO_RANKS, TRAINING, "debugger", tmp_path)
    with terminal(tmp_path, *command) as first:
        first.see("(Pdb) ")
        first.press_ctrl_c()
        first.see("(Pdb) ", 2)
        first.type("q\n")
        assert first.exit_code() == 3, first.text
    assert first.text.count("script begins") == 2
    check_resume(tmp_path, command, undisturbed)
