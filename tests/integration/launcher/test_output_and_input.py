"""``seamark run`` shows what the ranks print, and gives rank 0 its input, as torchrun does."""

from __future__ import annotations

import os
import pty
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from support.standalone import DEADLINE, SEAMARK, descendants_of, wait_for
from support.suite import suite

pytestmark = pytest.mark.integration

BOTH_STREAMS = """
import logging, os, sys

rank = os.environ["RANK"]
for step in range(200):
    print("out", rank, step)
    logging.warning("err %s %d", rank, step)
os.system(f"echo out {rank} child")
print("out", rank, "input", repr(sys.stdin.read()))
"""
ASKS = """
import sys

sys.stderr.write("\\r50%")
print(" name?", end="")
answer = sys.stdin.readline().strip()
breakpoint()
print("AFTER", answer, end="")
"""
BEGINS_AGAIN = """
import os, pathlib, signal, time

if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    print("first life")
    os.kill(os.getpid(), signal.SIGKILL)
while not pathlib.Path("save").exists():
    time.sleep(0.01)
"""


@pytest.fixture(autouse=True)
def usual_buffering(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)


@contextmanager
def launched(home: Path, script: str, *options: str, **popen: Any) -> Iterator[subprocess.Popen[Any]]:
    """``seamark run --standalone`` with a script that needs no torch. It leaves nothing behind."""
    (home / "script.py").write_text(script)
    env = os.environ | {"XDG_RUNTIME_DIR": str(home / "run"), "XDG_STATE_HOME": str(home / "state"), "TERM": "xterm"}
    command = [*SEAMARK, "run", "--standalone", "--preload", "none", "--log-dir", "logs", *options, "script.py"]
    with subprocess.Popen(command, env=env, cwd=home, start_new_session=True, **popen) as process:
        try:
            yield process
        finally:
            process.terminate()
    wait_for("processes of the run to end", lambda: not descendants_of(str(home)), 20.0)


def lines_with(text: str, start: str) -> list[str]:
    return [line for line in text.splitlines() if line.startswith(start)]


def stdout_of(rank: int, given: str = "") -> list[str]:
    return [f"out {rank} {text}" for text in (*range(200), "child", f"input {given!r}")]


def stderr_of(rank: int, prefix: str = "") -> list[str]:
    return [f"{prefix}WARNING:root:err {rank} {step}" for step in range(200)]


# If a module can't be preloaded, ranks are started by exec instead of fork.
@pytest.mark.parametrize("start", [(), ("--preload", "no_such_module")], ids=["fork", "exec"])
def test_each_stream_goes_where_torchrun_sends_it_and_only_rank_0_has_the_input(
    tmp_path: Path, start: tuple[str, ...]
) -> None:
    options = ("--nproc-per-node", "4", "-r", "1:2,2:3", "-t", "2:2", "--local-ranks-filter", "0,1,2", *start)
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with launched(tmp_path, BOTH_STREAMS, *options, text=True, **pipes) as process:
        out, err = process.communicate("typed", DEADLINE)
    assert process.returncode == 0, err
    assert sorted(out.splitlines()) == sorted(stdout_of(0, "typed") + stdout_of(1))
    assert lines_with(out, "out 0") == stdout_of(0, "typed")
    assert lines_with(err, "WARNING") == stderr_of(0)
    assert lines_with(err, "[") == stderr_of(2, "[default2]:")
    assert " succeeded: " in err.splitlines()[-1]
    log = (tmp_path / "logs/rank_3.log").read_text()
    assert log.startswith("out 3 0\nWARNING:root:err 3 0\nout 3 1\n"), "a log has both streams, in their order"


def test_a_person_sees_bars_and_prompts_at_once_and_can_use_the_debugger(tmp_path: Path) -> None:
    screen, terminal = pty.openpty()
    os.set_blocking(screen, False)
    shown = bytearray()

    def see(text: bytes) -> None:
        def is_shown() -> bool:
            with suppress(BlockingIOError):
                shown.extend(os.read(screen, 65_536))
            return text in shown

        wait_for(f"{text!r} on the terminal", is_shown)

    try:
        with launched(tmp_path, ASKS, stdin=terminal, stdout=terminal, stderr=terminal) as process:
            for prompt, typed in ((b" name?", b"Ada\n"), (b"(Pdb) ", b"p answer * 2\n"), (b"'AdaAda'", b"c\n")):
                see(prompt)
                os.write(screen, typed)
            see(b"succeeded")
            assert process.wait(DEADLINE) == 0
    finally:
        os.close(screen)
        os.close(terminal)
    assert b"AFTER Ada\r\n" in shown, "Seamark's own line begins a new line"
    assert b"\x1b[2K" not in shown.partition(b"\r50%")[2], "the live line erases nothing of the rank"


def test_the_restart_of_a_plain_script_gives_a_warning_also_with_quiet(tmp_path: Path) -> None:
    output = tmp_path / "output"
    with output.open("w") as file, launched(tmp_path, BEGINS_AGAIN, "--quiet", stdout=file, stderr=file) as process:
        wait_for("the warning", lambda: "may overwrite its checkpoints" in output.read_text())
        (tmp_path / "save").touch()
        assert process.wait(DEADLINE) == 0
    assert output.read_text().count("warning: ") == 1
    assert "first life" not in output.read_text()


@pytest.mark.suite
def test_a_command_without_the_log_files_prints_all_ranks_and_nothing_of_an_earlier_run(tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text(BOTH_STREAMS)
    logs = tmp_path / "logs"
    logs.mkdir()
    # As on another host, the command sees an empty directory in the place of the logs.
    mount = 'mount -t tmpfs none "$0" && exec "$@"'
    hidden = ("unshare", "--map-current-user", "--keep-caps", "--mount", "sh", "-c", mount, str(logs))
    if subprocess.run([*hidden, "true"], capture_output=True, check=False).returncode:
        pytest.skip("needs a mount namespace")
    options = ("--name", "job", "--nnodes", "2", "--preload", "none", "--log-dir", str(logs))
    with suite(tmp_path / "s") as made:
        for _ in range(2):
            command = [*hidden, *SEAMARK, "run", *options, str(tmp_path / "script.py")]
            done = subprocess.run(command, env=made.env, capture_output=True, text=True, timeout=DEADLINE, check=False)
            assert done.returncode == 0, done.stderr
            assert sorted(done.stdout.splitlines()) == sorted(stdout_of(0) + stdout_of(1))
            assert sorted(lines_with(done.stderr, "WARNING")) == sorted(stderr_of(0) + stderr_of(1))
            assert "may be missing" not in done.stderr
