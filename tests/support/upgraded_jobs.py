"""Runs jobs of ``programs/train_through_upgrade.py``, which pause while a test installs another Seamark."""

from __future__ import annotations

from contextlib import ExitStack, closing
from pathlib import Path

import psutil
import torch

from support.checkout import PROGRAMS
from support.standalone import Run, wait_for
from support.suite import Suite

SCRIPT = PROGRAMS / "train_through_upgrade.py"
TWO_RANKS = ("--nproc-per-node", "2")


def right_weights() -> list[float]:
    """The script's result without Seamark and without faults."""
    weights = torch.arange(4.0)
    for step in range(40):
        first, second = (weights * (0.1 + rank / 7) - (step + 1) / 3 for rank in range(2))
        weights = weights - 0.125 * (first + second)
    return list(weights.tolist())


def given(home: Path, kind: str) -> dict[str, object]:
    (home / "out").mkdir(parents=True)
    return {"name": home.name, "script": SCRIPT, "arguments": (kind, str(home / "out"))}


def start(stack: ExitStack, made: Suite, home: Path, kind: str, *options: str) -> Run:
    return stack.enter_context(closing(made.run(home, *options, quiet=True, **given(home, kind))))


def lives(pid: int) -> bool:
    """In a container, nothing may reap a rank whose keeper was killed."""
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def paused(run: Run, step: int) -> list[int]:
    """The processes of both ranks, once they pause before this step."""

    def both() -> bool:
        run.check_alive()
        last = [run.reports(rank)[-1] for rank in range(2) if run.reports(rank)]
        return sum(one.get("step") == step and lives(one["pid"]) for one in last) == 2

    try:
        wait_for(f"both ranks of {run.name} before step {step}", both, 150.0)
    except AssertionError as error:
        raise AssertionError(f"{error}\n{run.text()}\n{run.logs()}") from None
    return [run.pid(rank) for rank in range(2)]


def go_on(run: Run, step: int) -> None:
    (run.out / f"go-{step}").touch()


def kill_rank_0(run: Run) -> None:
    victim = run.pid(0)
    run.kill(0)
    wait_for("the rank to end", lambda: not lives(victim))


def restart_daemons(made: Suite) -> None:
    for role in ("coordinator", "lighthouse", "agent"):
        made.command("restart", role)


def finish(run: Run) -> None:
    """The job saves its last step, and ends with the right bits and with the modules that it began with."""
    go_on(run, 25)
    assert run.finish() == 0, run.text() + run.logs()
    assert (run.out / "saved/step_00000040.done").exists()
    for rank in range(2):
        assert run.latest(rank, "done", weights=right_weights(), changed=[False]), run.reports(rank)
