"""pip installs another build of Seamark under running jobs. They keep the code with which they started."""

from __future__ import annotations

import os
import signal
import subprocess
from contextlib import ExitStack
from pathlib import Path

import psutil
import pytest

from support.installations import Installation, changed_wheel
from support.standalone import TORCH, standalone, wait_for
from support.suite import free_ports, suite
from support.upgraded_jobs import (
    SCRIPT,
    TWO_RANKS,
    finish,
    given,
    go_on,
    kill_rank_0,
    paused,
    restart_daemons,
    right_weights,
    start,
)

pytestmark = [pytest.mark.suite, pytest.mark.timeout(500)]


def test_jobs_keep_their_seamark_through_an_installation(wheel: Path, tmp_path: Path, stack: ExitStack) -> None:
    installation = Installation(tmp_path / "v", wheel)
    made = stack.enter_context(suite(tmp_path / "s", agents=1, slots=4, prefix=installation.prefix))
    live = start(stack, made, tmp_path / "live", "live", *TWO_RANKS)
    by_exec = start(stack, made, tmp_path / "exec", "late", *TWO_RANKS, "--preload", "none")
    home = tmp_path / "alone"
    alone = stack.enter_context(standalone(home, *TWO_RANKS, *TORCH, prefix=installation.prefix, **given(home, "late")))
    runs = (live, by_exec, alone)
    before = {run: paused(run, 15) for run in runs}

    installation.install(changed_wheel(wheel, tmp_path))
    restart_daemons(made)
    kill_rank_0(live)
    for run in runs:
        go_on(run, 15)
    for run in runs:
        paused(run, 25)
    for keeper in (*made.keepers("live"), alone.keeper()):
        keeper.kill()
    for run in runs:
        kill_rank_0(run)
    for run in runs:
        assert paused(run, 25)[1] == before[run][1]
    for run in runs:
        finish(run)
    wait_for("the copies to be removed", lambda: not list(made.state.glob("agents/*/jobs/*.code")))


@pytest.mark.long
def test_ranks_without_daemons_keep_their_seamark_through_an_installation(
    wheel: Path, tmp_path: Path, stack: ExitStack
) -> None:
    installation = Installation(tmp_path / "v", wheel)
    out = tmp_path / "out"
    out.mkdir()
    env = os.environ | {"WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_ports(5)[0])}
    env["XDG_RUNTIME_DIR"] = str(tmp_path / "run")
    command = [installation.python, str(SCRIPT), "late", str(out), "--monitor"]
    monitors = [stack.enter_context(subprocess.Popen(command, env=env | {"RANK": str(rank)})) for rank in range(2)]
    for monitor in monitors:
        stack.callback(monitor.terminate)

    def said(rank: int, text: str) -> int:
        path = out / f"rank_{rank}.jsonl"
        return path.read_text().count(text) if path.exists() else 0

    wait_for("both ranks to pause", lambda: said(0, "paused") and said(1, "paused"))
    installation.install(changed_wheel(wheel, tmp_path))
    children = psutil.Process(monitors[1].pid).children()
    assert len(children) == 2, "the rank and its companion"
    for child in children:
        child.send_signal(signal.SIGKILL)
    wait_for("another rank", lambda: said(1, "paused") > 1)
    for step in (15, 25):
        (out / f"go-{step}").touch()

    assert [monitor.wait(90.0) for monitor in monitors] == [0, 0]
    assert [said(rank, f'"weights": {right_weights()}, "changed": [false]') for rank in range(2)] == [1, 1]
    assert not list(tmp_path.glob("run/seamark/*"))
