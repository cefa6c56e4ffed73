"""What ranks have to say reaches the terminal: notes, the reason of an abort, and failed saves."""

from __future__ import annotations

import signal
import subprocess
import sys
from pathlib import Path

import pytest

from seamarkd.exit_codes import ABORTED, INTERRUPTED, TERMINATED
from support.standalone import standalone, wait_for
from support.suite import suite

TWO_RANKS = ("--nproc-per-node", "2", "--preload", "none")


def written(directory: Path, source: str) -> Path:
    (directory / "script.py").write_text(source)
    return directory / "script.py"


def notes(terminal: str) -> list[str]:
    return [line.removeprefix("note: ") for line in terminal.splitlines() if line.startswith("note: ")]


def test_each_note_is_printed_once_and_in_order_also_from_a_replacement_and_at_the_end(tmp_path: Path) -> None:
    source = """
import os, pathlib, signal
from seamark._worker.connection.notices import tell_user

killed = pathlib.Path(__file__).with_name("killed")
for number in range(20):
    tell_user(f"number {number}")
    if number == 9 and os.environ["RANK"] == "1" and not killed.exists():
        killed.touch()
        os.kill(os.getpid(), signal.SIGKILL)
os._exit(0)
"""
    with standalone(tmp_path, *TWO_RANKS, "--independent", script=written(tmp_path, source)) as run:
        assert run.finish() == 0
        assert notes(run.text()) == [f"number {number}" for number in range(20)]


@pytest.mark.parametrize(
    "setting",
    [
        "pass",
        "logging.basicConfig()",
        "logging.basicConfig(filename=os.devnull)",
        "logging.basicConfig(level=logging.ERROR)",
        "logging.getLogger('seamark').disabled = True",
    ],
)
def test_without_daemons_a_note_is_on_stderr_once_however_the_script_logs(setting: str) -> None:
    source = f"import logging, os\nfrom seamark._worker.connection.notices import tell_user\n{setting}\n"
    source += "tell_user('look'); tell_user('look')"
    done = subprocess.run([sys.executable, "-c", source], capture_output=True, text=True, check=True)
    assert done.stderr.count("look") == 1


def test_the_reason_of_an_abort_is_printed_whole(tmp_path: Path) -> None:
    reason = " ".join(f"cause{number}" for number in range(400))
    source = f"""
import os, time, seamark
from seamark.inprocess.exceptions import RestartAbort

@seamark.Wrapper()
def train():
    while os.environ["RANK"] == "0":
        time.sleep(0.01)
    raise RestartAbort({reason!r})

train()
"""
    with standalone(tmp_path, *TWO_RANKS, script=written(tmp_path, source)) as run:
        assert run.finish() == ABORTED
        assert f"rank 1 asked for the end of the job: {reason} (" in run.text()


SAVES_ON_DEMAND = """
import concurrent.futures, pathlib, time, seamark
HERE = pathlib.Path(__file__).parent
with concurrent.futures.ThreadPoolExecutor(1) as background:
    for step in range(1, 100_000):
        # The script ignores the result. The save fails, because a checkpoint can't hold a function.
        state = print if step > 2 and not (HERE / "repaired").exists() else step
        concurrent.futures.wait([background.submit(seamark.checkpoints.save, HERE / "ckpt", step, state)])
        (HERE / f"tried-{step}").touch()
        while state == step > 2:
            time.sleep(1)
        time.sleep(0.02)
"""


@pytest.mark.suite
def test_failing_saves_are_one_note_and_a_problem_until_one_succeeds(tmp_path: Path) -> None:
    with suite(tmp_path / "s", agents=1, slots=1) as one:
        run = one.run(tmp_path / "job", "--preload", "none", script=written(tmp_path, SAVES_ON_DEMAND))
        try:
            wait_for("several failures", (tmp_path / "tried-6").exists)
            assert "is not saved: The payload holds" in one.problems()
            (tmp_path / "repaired").touch()
            one.wait_healthy()
            assert "job job: saves work again" in one.command("status")
            one.kill("coordinator")
            one.wait_healthy()
            one.command("cancel", "job")
            assert run.finish() == INTERRUPTED
            terminal = run.text()
        finally:
            run.close()
    step = int(max((tmp_path / "ckpt").glob("*.pt")).stem.removeprefix("step_"))
    failed, repaired = notes(terminal)
    assert failed.startswith("step 3 is not saved")
    assert repaired == f"saves work again: step {step} is in {tmp_path}/ckpt"
    assert terminal.splitlines()[-2].endswith(f"the newest saved state is step {step} in {tmp_path}/ckpt")


ONE_PART_FAILS = """
import pathlib, sys, seamark, torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import Shard, distribute_tensor
HERE = pathlib.Path(__file__).parent

def build():
    model = torch.nn.Module()
    model.weight = torch.nn.Parameter(distribute_tensor(torch.ones(4), init_device_mesh("cpu", (2,)), [Shard(0)]))
    return {"model": model}

@seamark.Wrapper()
def train(call: seamark.CallWrapper):
    dist.init_process_group("gloo")
    live = call.live(build, sys.argv[1], every=2)
    if dist.get_rank() == 1 and sys.argv[1]:
        # Another program's files have the names of all saves after step 4.
        for step in range(5, 20):
            (HERE / "ckpt" / "shard-1" / f"step_{step:08}.pt").touch()
    for step in live.steps(19):
        if step == 16:
            (HERE / f"waits-{dist.get_rank()}").touch()
            while not seamark.preempted():
                call.ping()
        live.commit()

train()
"""


def stopped(home: Path, directory: str, *options: str) -> tuple[str, str]:
    """The terminal and the logs of a run of ONE_PART_FAILS that gets SIGTERM."""
    script = written(home, ONE_PART_FAILS)
    with standalone(home, "--nproc-per-node", "2", *options, script=script, arguments=(directory,)) as run:
        wait_for("the last step", lambda: run.check_alive() or len([*home.glob("waits-*")]) == 2)
        run.process.send_signal(signal.SIGTERM)
        assert run.finish() == TERMINATED
        for one in home.glob("waits-*"):
            one.unlink()
        return run.text(), run.logs()


@pytest.mark.long
def test_the_last_line_names_the_step_that_has_all_its_parts_also_that_of_an_earlier_run(tmp_path: Path) -> None:
    for _ in range(2):
        # With snapshots, the last save would bring the newest step past the files that are in the way.
        terminal, logs = stopped(tmp_path, str(tmp_path / "ckpt"), "--env", "SEAMARK_SNAPSHOT_MEGABYTES=0")
        assert f"the newest saved state is step 4 in {tmp_path}/ckpt" in terminal.splitlines()[-2]
        assert terminal.count("note: step 6 is not saved") == 1
        assert "the state is saved" not in logs
        assert (tmp_path / "ckpt/shard-0/step_00000004.pt").exists()


@pytest.mark.long
def test_a_state_in_memory_is_not_called_saved(tmp_path: Path) -> None:
    terminal, logs = stopped(tmp_path, "")
    assert any(text in terminal.splitlines()[-1] for text in ("no step has been", "knows of no saved step"))
    assert "the state is saved" not in logs
