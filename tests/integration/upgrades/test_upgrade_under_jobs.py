"""pip installs another Seamark under running jobs. They keep their code, or all their ranks restart on the new one."""

from __future__ import annotations

import os
import signal
import subprocess
from contextlib import ExitStack
from pathlib import Path

import psutil
import pytest

from support.installations import Installation, changed_wheel
from support.mixed_suites import skip_if_early_releases_cannot_run
from support.released import released_wheel
from support.standalone import TORCH, standalone, wait_for
from support.suite import free_ports, suite
from support.upgraded_jobs import (
    RESTARTED,
    SCRIPT,
    TWO_RANKS,
    check_tracked_jobs,
    finish,
    given,
    go_on,
    kill_rank_0,
    lives,
    paused,
    restart_daemons,
    right_weights,
    start,
)

pytestmark = [pytest.mark.suite, pytest.mark.timeout(500)]


@pytest.mark.parametrize(
    ("release", "kinds"), [("0.2.0", ("live", "checkpoints", "late")), ("0.1.0", ("checkpoints", "late"))]
)
def test_jobs_of_an_earlier_release_run_on_until_a_fault_and_then_restart_on_the_new_one(
    release: str, kinds: tuple[str, ...], wheel: Path, tmp_path: Path, stack: ExitStack
) -> None:
    skip_if_early_releases_cannot_run()
    installation = Installation(tmp_path / "v", released_wheel(release))
    made = stack.enter_context(suite(tmp_path / "s", agents=1, slots=6, prefix=installation.prefix))
    # One restart is for the kill, so none is left for the upgrade.
    options = (*TWO_RANKS, "--max-restarts", "1")
    runs = {
        kind: start(stack, made, tmp_path / kind, kind, *options, *TORCH * (kind != "live"), quiet=False)
        for kind in kinds
    }
    before = {kind: paused(run, 15) for kind, run in runs.items()}

    installation.install(wheel)
    restart_daemons(made)
    for run in runs.values():
        go_on(run, 15)
    for kind, run in runs.items():
        now = paused(run, 25)
        # The job "late" has imported the new seamark.checkpoints into old ranks by now, which may have been its fault.
        assert now == before[kind] or kind == "late"
        assert (run.out / "saved/step_00000020.done").exists() or kind == "live"
        kill_rank_0(run)

    for kind, run in runs.items():
        assert set(paused(run, 25)).isdisjoint(before[kind])
    for run in runs.values():
        finish(run)
        assert run.text().count("note: Seamark was upgraded on node host, and this job has no copy") == 1, run.text()
        assert RESTARTED in run.text()


def test_jobs_keep_their_seamark_through_an_upgrade_unless_they_move_to_a_node_without_it(
    wheel: Path, tmp_path: Path, stack: ExitStack
) -> None:
    installation = Installation(tmp_path / "v", wheel)
    made = stack.enter_context(suite(tmp_path / "s", agents=3, slots=5, prefix=installation.prefix))
    live = start(stack, made, tmp_path / "live", "live", *TWO_RANKS)
    by_exec = start(stack, made, tmp_path / "exec", "late", *TWO_RANKS, "--preload", "none")
    moving = start(stack, made, tmp_path / "moving", "checkpoints", "--nnodes", "2", "--max-restarts", "0", *TORCH)
    home = tmp_path / "alone"
    alone = stack.enter_context(standalone(home, *TWO_RANKS, *TORCH, prefix=installation.prefix, **given(home, "late")))
    staying = (live, by_exec, alone)
    before = {run: paused(run, 15) for run in (*staying, moving)}

    installation.install(changed_wheel(wheel, tmp_path))
    restart_daemons(made)
    kill_rank_0(live)
    for run in before:
        go_on(run, 15)
    for run in staying:
        paused(run, 25)
    for keeper in (*made.keepers("live"), alone.keeper()):
        keeper.kill()
    for run in staying:
        kill_rank_0(run)
    for run in staying:
        assert paused(run, 25)[1] == before[run][1]
    for run in staying:
        finish(run)
        assert RESTARTED not in run.text()

    assert paused(moving, 25) == before[moving]
    node = made.status()["coordinator"]["members"]["moving"][1]["node"]
    made.command("drain", node, "--reason", "a drill")
    wait_for("the reason", lambda: "Seamark code than this job started with" in moving.text())
    wait_for("the old ranks to end", lambda: not any(map(lives, before[moving])))
    finish(moving, changed=True)
    wait_for("the copies to be removed", lambda: not list(made.state.glob("agents/*/jobs/*.code")))


def test_ranks_without_daemons_keep_their_seamark_through_an_upgrade(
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


@pytest.mark.parametrize("release", ["0.3.0", "0.4.0", "0.5.0"])
def test_tracked_jobs_keep_their_release_and_their_step_until_they_move_to_another_node(
    release, wheel, tmp_path, stack
):
    check_tracked_jobs(release, wheel, tmp_path, stack)
