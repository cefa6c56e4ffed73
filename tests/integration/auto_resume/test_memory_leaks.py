"""A list that the script never clears is named, and is left out only if it kills each process that restores it."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.checkout import PROGRAMS
from support.failure_suite import TIMEOUT
from support.standalone import standalone

pytestmark = pytest.mark.timeout(900)

LEFT_OUT = "resumes without the contents of activations"


def run_job(directory: Path, failure: str, *settings: str) -> tuple[int, str]:
    (directory / "failure").write_text(failure)
    # With a snapshot in each step, the list is measured however short the steps are.
    prefix = ("env", "--chdir", str(directory), "CUDA_VISIBLE_DEVICES=", "SEAMARK_MAX_OVERHEAD=none", *settings)
    options = ("--nproc-per-node", "2", "--auto-resume", "--max-restarts", "3")
    with standalone(directory / f"job-{failure}", *options, script=PROGRAMS / "leaking.py", prefix=prefix) as run:
        return run.finish(TIMEOUT), " ".join(run.text().split())


def test_a_leak_is_named_before_the_first_kill_and_does_not_trap_the_run(tmp_path: Path) -> None:
    code, terminal = run_job(tmp_path, "kill")
    assert (code, terminal.count("SEAMARK_LEAVE_OUT=activations"), terminal.count(LEFT_OUT)) == (0, 1, 1), terminal
    assert terminal.index("activations keeps growing") < terminal.index("SIGKILL")
    steps, kept = map(int, (tmp_path / "result-1").read_text().split())
    assert (steps, kept <= 20) == (30, True)


@pytest.mark.long
def test_exceptions_never_cost_the_list(tmp_path: Path) -> None:
    assert run_job(tmp_path, "exception")[0] != 0
    code, terminal = run_job(tmp_path, "none")
    assert (code, LEFT_OUT in terminal, (tmp_path / "result-1").read_text()) == (0, False, "30 30"), terminal


@pytest.mark.long
def test_the_setting_resumes_the_same_run_without_the_list(tmp_path: Path) -> None:
    assert run_job(tmp_path, "exception")[0] != 0
    code, terminal = run_job(tmp_path, "kill", "SEAMARK_LEAVE_OUT=activations")
    assert (code, "SIGKILL" in terminal, "no such variable" in terminal) == (0, False, False), terminal
    assert (tmp_path / "result-1").read_text().startswith("30 ")
