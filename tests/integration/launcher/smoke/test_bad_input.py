"""What a person may get wrong: each ends with a sentence that says what to do, and a documented exit code."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
from pathlib import Path

import pytest

from support.proofs import size
from support.standalone import SEAMARK, TORCH, Standalone, standalone, wait_for

pytestmark = pytest.mark.integration


def seamark(tmp_path: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    env = {**os.environ, "XDG_RUNTIME_DIR": str(tmp_path / "run"), "XDG_STATE_HOME": str(tmp_path / "state")}
    return subprocess.run(
        [*SEAMARK, *arguments],
        env=env,
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )


@pytest.mark.parametrize(
    ("arguments", "code", "sentence"),
    [
        (["run", "--standalone", "nowhere.py"], 64, "nowhere.py: no such script"),
        (["run", "--standalone", "--nproc-per-node", "0", "x.py"], 64, "--nproc-per-node"),
        (["run", "--standalone", "--nnodes", "3:2", "x.py"], 64, "1 <= MIN <= MAX"),
        (["run", "--standalone", "--nnodes", "two", "x.py"], 64, "number of nodes"),
        (["run", "--standalone", "--restart-policy", "never", "x.py"], 64, "any-failed"),
        (["run", "--standalone", "--typo", "x.py"], 64, "--typo"),
        (["run", "--standalone", "--name", "a/b", __file__], 64, "slash"),
        (["run", "--standalone", "--env", "NOVALUE", __file__], 64, "NAME=VALUE"),
        (["run", "--standalone", "--restart-policy", "min-happy", __file__], 64, "min-healthy"),
        (["run", "--standalone", "--preload", "torch,my module", __file__], 64, "'my module' is not a module name"),
        (["run", "nowhere.py"], 64, "nowhere.py: no such script"),
        (["run"], 64, "which SCRIPT?"),
        (["run", "--attach", "job", __file__], 64, "remove SCRIPT"),
        (["why", "nothing"], 64, "there is no job nothing"),
        (["frobnicate"], 64, "frobnicate"),
    ],
)
def test_the_command_line(tmp_path: Path, arguments: list[str], code: int, sentence: str) -> None:
    done = seamark(tmp_path, *arguments)
    assert done.returncode == code, done.stderr
    assert sentence in done.stderr
    assert "Traceback" not in done.stderr


def test_a_run_directory_with_too_long_a_name(tmp_path: Path) -> None:
    env = {**os.environ, "XDG_RUNTIME_DIR": str(tmp_path / ("x" * 100)), "XDG_STATE_HOME": str(tmp_path / "state")}
    command = [*SEAMARK, "run", "--standalone", __file__]
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 78
    assert "set XDG_RUNTIME_DIR" in done.stderr
    assert "Traceback" not in done.stderr


def script(tmp_path: Path, text: str) -> Path:
    path = tmp_path / "script.py"
    path.write_text(text)
    return path


def test_a_port_in_use(tmp_path: Path) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        options = ("--preload", "none", "--master-port", str(port - 2))
        with standalone(tmp_path, *options, script=script(tmp_path, "pass")) as run:
            assert run.finish() == 0
            assert f"port {port - 2} or {port} is not free on 127.0.0.1, so MASTER_PORT is " in run.text()


@pytest.mark.parametrize("policy", ["replace", "any-failed"])
def test_a_worker_that_exits_at_once_for_ever(tmp_path: Path, policy: str) -> None:
    starts = tmp_path / "starts"
    text = f"open({str(starts)!r}, 'a').write('x')\nprint('the disk is upside down')\nraise SystemExit(1)\n"
    options = ("--max-restarts", "3", "--restart-policy", policy, "--preload", "none")
    with standalone(tmp_path, *options, script=script(tmp_path, text)) as run:
        assert run.finish() == 1
        assert "rank 0 exited with code 1, and the 3 restarts of --max-restarts are used up" in run.text()
        assert "the disk is upside down" in run.text()
    assert starts.read_text() == "x" * 4


def test_a_wrapped_function_that_fails_for_ever_in_a_new_process_each_time(tmp_path: Path) -> None:
    starts = tmp_path / "starts"
    text = f"""
import os, seamark
open({str(starts)!r}, "a").write("x")
@seamark.Wrapper()
def train():
    os.kill(os.getpid(), 9)
train()
"""
    with standalone(tmp_path, *TORCH, "--max-restarts", "3", script=script(tmp_path, text)) as run:
        assert run.finish() == 1
        assert "rank 0 killed by SIGKILL, and the 3 restarts of --max-restarts are used up" in run.text()
    assert starts.read_text() == "x" * 4


PLAIN = """
import os, sys, time
import torch.distributed as dist
dist.init_process_group("gloo")
first = os.environ["TORCHELASTIC_RESTART_COUNT"] == "0"
dist.barrier()
if first and dist.get_rank() == 1:
    os.kill(os.getpid(), 9)
dist.barrier()
print("finished", dist.get_world_size())
"""


@pytest.mark.proof
@pytest.mark.parametrize("policy", size(["replace"], ["replace", "any-failed"]))
def test_a_script_that_never_calls_the_wrapper_is_restarted_whole(tmp_path: Path, policy: str) -> None:
    options = (*TORCH, "--nproc-per-node", "2", "--restart-policy", policy)
    with standalone(tmp_path, *options, script=script(tmp_path, PLAIN)) as run:
        assert run.finish() == 0, run.text() + run.logs()
        assert ("no rank used seamark.Wrapper" in run.text()) is (policy == "replace")
        assert "finished 2" in run.logs()


def test_any_failed_with_the_wrapper_is_refused(tmp_path: Path) -> None:
    text = "import seamark, time\n@seamark.Wrapper()\ndef train():\n    time.sleep(3600)\ntrain()\n"
    options = (*TORCH, "--restart-policy", "any-failed")
    with standalone(tmp_path, *options, script=script(tmp_path, text)) as run:
        assert run.finish() == 1
        assert "--restart-policy replace" in run.text()


ENDLESS = """
import os, pathlib, seamark
import torch, torch.distributed as dist
@seamark.Wrapper()
def train(call: seamark.CallWrapper):
    dist.init_process_group("gloo")
    dist.all_reduce(torch.ones(1))
    pathlib.Path(__file__).with_name(f"pid-{call.state.rank}").write_text(str(os.getpid()))
    while True:
        dist.all_reduce(torch.ones(1))
train()
"""


def wait_for_collectives(tmp_path: Path) -> list[int]:
    """Waits until both ranks of ``ENDLESS`` have done one; their process ids."""
    paths = [tmp_path / f"pid-{rank}" for rank in range(2)]
    wait_for("both ranks", lambda: all(path.is_file() and path.read_text() for path in paths))
    return [int(path.read_text()) for path in paths]


@pytest.mark.proof
@pytest.mark.parametrize(("signum", "code"), [(signal.SIGTERM, 143), *size([], [(signal.SIGINT, 130)])])
def test_stopping_leaves_nothing_behind(tmp_path: Path, signum: int, code: int) -> None:
    with standalone(tmp_path, *TORCH, "--nproc-per-node", "2", script=script(tmp_path, ENDLESS)) as run:
        wait_for_collectives(tmp_path)
        run.process.send_signal(signum)
        assert run.finish() == code, run.text()


def test_stopping_while_the_keeper_still_imports_leaves_nothing_behind(tmp_path: Path) -> None:
    with standalone(tmp_path, "--verbose", script=script(tmp_path, "print('never')")) as run:
        wait_for("the keeper", lambda: "is importing torch" in run.text())
        run.process.send_signal(signal.SIGINT)
        assert run.finish() == 130, run.text()
        assert "is starting its workers" not in run.text(), "it waited for the import"
        assert "lost the fork server" not in run.text()


def test_a_killed_run_takes_its_workers_with_it(tmp_path: Path) -> None:
    run = Standalone(tmp_path, *TORCH, "--nproc-per-node", "2", script=script(tmp_path, ENDLESS))
    try:
        pids = wait_for_collectives(tmp_path)
        run.process.kill()
        wait_for("its workers to end", lambda: not any(Path(f"/proc/{pid}").exists() for pid in pids))
    finally:
        run.close()


def test_a_script_that_raises_before_the_first_step_is_tried_twice(tmp_path: Path) -> None:
    starts = tmp_path / "starts"
    text = f"open({str(starts)!r}, 'a').write('x')\nraise ValueError('no data')\n"
    with standalone(tmp_path, "--preload", "none", script=script(tmp_path, text)) as run:
        assert run.finish() == 1
        assert "twice in the same way, before any rank had completed a step" in run.text()
        assert "ValueError: no data" in run.text()
    assert starts.read_text() == "xx"
