"""Jobs of a real suite get GPUs of their own. The workers only report their variable, so no GPU is needed."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import psutil
import pytest

from support.standalone import Run, wait_for
from support.suite import Suite, suite

pytestmark = pytest.mark.suite

VARIABLE = "CUDA_VISIBLE_DEVICES"
A, B, C, D = NAMES = ("GPU-d1", "GPU-c2", "GPU-b3", "GPU-a4")
"""UUIDs, because a host with GPUs would refuse numbers that it does not have."""
SCRIPT = """
import json, os, pathlib, time
out = pathlib.Path(__file__).with_name("out")
out.mkdir(exist_ok=True)
said = {"pid": os.getpid(), "gpus": os.environ.get("CUDA_VISIBLE_DEVICES"), "local_rank": os.environ["LOCAL_RANK"]}
with (out / f"rank_{os.environ['RANK']}.jsonl").open("a") as file:
    print(json.dumps(said), file=file)
time.sleep(600)
"""


@contextmanager
def job(made: Suite, name: str, *options: str, own: str | None = None) -> Iterator[Run]:
    """A job of two ranks that run. ``own`` is the variable in the shell of the user who submits it."""
    home = made.home / name
    home.mkdir()
    (home / "script.py").write_text(SCRIPT)
    env = {key: value for key, value in made.env.items() if key != VARIABLE} | ({VARIABLE: own} if own else {})
    options = ("--preload", "none", "--independent", "--nproc-per-node", "2", *options)
    with closing(Run(home, *options, env=env, name=name, script=home / "script.py")) as run:
        wait_for(f"the ranks of {name}", lambda: run.check_alive() or (run.reports(0) and run.reports(1)))
        yield run


def seen(run: Run) -> list[tuple[str, ...]]:
    """The GPUs that the latest process of each rank sees."""
    return [tuple((run.reports(rank)[-1]["gpus"] or "all").split(",")) for rank in range(2)]


def keeper_of(made: Suite, run: Run) -> psutil.Process:
    (keeper,) = (one for one in made.keepers(run.name) if one.pid == psutil.Process(run.pid(0)).ppid())
    return keeper


def replace_rank(run: Run, rank: int) -> None:
    pid = run.pid(rank)
    run.kill(rank)
    wait_for("a replacement", lambda: run.check_alive() or run.pid(rank) != pid)


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Suite]:
    """A node with four GPUs and six slots."""
    with suite(tmp_path_factory.mktemp("gpus"), agents=1, slots=6, env={VARIABLE: ",".join(NAMES)}) as made:
        yield made


@pytest.mark.parametrize("inherited", [False, True])
def test_two_jobs_get_four_gpus_of_the_agent(node: Suite, inherited: bool) -> None:
    own = node.env[VARIABLE] if inherited else None
    with job(node, f"x{inherited}", own=own) as first, job(node, f"y{inherited}", own=own) as second:
        assert seen(first) == [(A, B, C, D)] * 2
        assert seen(second) == [(C, D, A, B)] * 2
        assert keeper_of(node, second).environ()[VARIABLE] == node.env[VARIABLE], "preloaded modules see no other GPU"
        status = node.status()
        uses = [(one["gpu"], one["job"], one["rank"]) for one in status["coordinator"]["gpus"]]
        assert uses == [(A, first.name, 0), (B, first.name, 1), (C, second.name, 0), (D, second.name, 1)]
        assert status["notes"] == []
        rows = [line.split() for line in node.command("status", code=None).splitlines()]
        assert ["host", f"{C},{D}", second.name, "0,1"] in rows
    assert node.status()["coordinator"]["nodes"][0]["free_gpus"] == list(NAMES)


def test_each_rank_sees_only_its_own_gpu_if_the_job_asks_for_that(node: Suite) -> None:
    with job(node, "single", "--gpu-binding", "single") as first, job(node, "zero", "--virtual-local-rank") as second:
        assert [*seen(first), *seen(second)] == [(A,), (B,), (C,), (D,)]
        assert second.reports(1)[-1]["local_rank"] == "0"


def test_a_job_keeps_its_own_choice_and_jobs_that_share_a_gpu_are_told(node: Suite) -> None:
    with job(node, "own", own=f"{C},{A}") as first, job(node, "rest") as second:
        assert (seen(first), seen(second)) == ([(C, A)] * 2, [(B, D, A, C)] * 2)
        with job(node, "late") as third:
            note = f"shares GPU {A} of host, GPU {B} of host with own, rest"
            wait_for("the note of seamark run", lambda: f"note: {note}" in third.text())
            assert f"job late: {note}" in node.command("status", code=None)
        wait_for("the end of the notes", lambda: not node.status()["notes"])


def test_a_job_avoids_the_gpu_of_another_program(tmp_path: Path) -> None:
    """``nvidia-smi`` is a mock that prints a file."""
    programs = tmp_path / "programs"
    programs.write_text(f"{A}, 30000\n{B}, 300\n")
    (tmp_path / "nvidia-smi").write_text(f"#!/bin/sh\ncat {programs}\n")
    (tmp_path / "nvidia-smi").chmod(0o755)
    env = {VARIABLE: ",".join(NAMES), "PATH": f"{tmp_path}:{os.environ['PATH']}"}
    with suite(tmp_path / "suite", agents=1, slots=4, env=env) as made:

        def held() -> list[str]:
            return made.status()["coordinator"]["nodes"][0]["held_gpus"]

        wait_for("the held GPU", lambda: held() == [A])
        with job(made, "beside") as run:
            assert seen(run) == [(B, C, A, D)] * 2
            programs.write_text(f"{B}, 30000\n{C}, 30000\n{D}, 30000\n")
            wait_for("the other program to move", lambda: held() == [D])
            programs.write_text(f"{D}, 30000\n")
        assert held() == [D]


def test_a_replacement_has_the_same_gpu_whatever_was_restarted(node: Suite) -> None:
    with ExitStack() as jobs:
        with job(node, "before"):
            run = jobs.enter_context(job(node, "stays", "--gpu-binding", "single"))
        replace_rank(run, 1)
        assert seen(run) == [(C,), (D,)]
        node.kill("agent-0", "coordinator")
        node.wait_healthy()
        replace_rank(run, 0)
        assert seen(run) == [(C,), (D,)]
        keeper_of(node, run).kill()
        replace_rank(run, 1)
        assert seen(run) == [(C,), (D,)]
        assert seen(jobs.enter_context(job(node, "after"))) == [(A, B, C, D)] * 2
