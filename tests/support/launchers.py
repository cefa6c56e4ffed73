"""Runs a command that starts its own ranks, without Seamark and with it and faults, and compares what it computes."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Callable, Sequence
from pathlib import Path

from support.checkout import PROGRAMS
from support.standalone import standalone
from support.unchanged_scripts import check_same_training, record_report

LAUNCHED = PROGRAMS / "launched"
KILLS_AND_SIGTERM = "backward:2,update:7,term:10"


def with_hooks(out: Path, faults: str) -> tuple[str, ...]:
    """The prefix of a command that runs in ``out``, and whose ranks record their steps and have these faults."""
    out.mkdir(parents=True, exist_ok=True)
    path = os.pathsep.join(filter(None, [str(LAUNCHED / "hooks"), os.environ.get("PYTHONPATH")]))
    return "env", "-C", str(out), f"PYTHONPATH={path}", f"TEST_OUT={out}", f"TEST_FAULTS={faults}"


def run_plainly(out: Path, command: Sequence[str | Path]) -> Path:
    done = subprocess.run([*with_hooks(out, "none"), *command], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return out


def run_with_faults(home: Path, faults: str, command: Sequence[str | Path], *options: str, code: int = 0) -> str:
    """The terminal's text. The command runs in ``home / "out"``."""
    more = {"script": command[0], "arguments": tuple(map(str, command[1:])), "prefix": with_hooks(home / "out", faults)}
    with standalone(home, "--auto-resume", *options, "--", **more) as run:
        assert run.finish(900) == code, run.text() + run.logs()
        assert len(list(run.out.glob("fault_*"))) == faults.count(":"), run.text() + run.logs()
        record_report(run)
        return " ".join(run.text().split())


def check_kills_and_sigterm(
    home: Path,
    command: Sequence[str | Path],
    plain: Sequence[str | Path] = (),
    *,
    updates: Callable[[Path], int] = lambda _: 1,
) -> str:
    """Returns the terminal's text of the first job.

    ``plain`` is the command without Seamark, if that is another. ``updates`` counts those of an optimizer in a step.
    """
    terminal = run_with_faults(home, KILLS_AND_SIGTERM, command, code=143)
    assert terminal.count("auto-resume is attached to") == 1, terminal
    assert "had started rank 1 (pid " in terminal
    assert not [false for false in ("found no training", "warning: the script is started") if false in terminal]
    assert "to start again, remove" in run_with_faults(home, KILLS_AND_SIGTERM, command)
    without = run_plainly(home / "plain", plain or command)
    assert check_same_training(home / "out", without, updates=updates(without))[-1] == 0
    assert not list(home.rglob("_seamark*"))
    return terminal
