"""Faults at random moments over NCCL, also during restarts and saves, and the bits of an undisturbed run at the end."""

from __future__ import annotations

import contextlib
import os
import random
import signal
import time
from pathlib import Path

import pytest
import torch

from support.checkout import PROGRAMS
from support.proofs import SEED, size
from support.standalone import Run, standalone, wait_for

FAULTS = size(12, 200)
RANKS = min(4, torch.cuda.device_count())
SIGNALS = (signal.SIGUSR1, signal.SIGUSR2, signal.SIGKILL, signal.SIGABRT, signal.SIGSTOP)
"""An exception, a hang, and three ends of the process."""
SAME_SUMS = ("--env", "CUBLAS_WORKSPACE_CONFIG=:4096:8", "--env", "NCCL_ALGO=Ring", "--env", "NCCL_PROTO=Simple")
OPTIONS = ("--nproc-per-node", str(RANKS), "--max-restarts", "1000", *SAME_SUMS)
OVER_NCCL = ("--device", "cuda", "--backend", "nccl")
MODELS = {"DDP": (), "HSDP": ("--shards",), "HSDP, split": ("--shards", "--device-id")}
PATIENCE = 180.0 + 15.0 * FAULTS

pytestmark = [pytest.mark.proof, pytest.mark.timeout(2 * PATIENCE)]


@pytest.mark.slow
@pytest.mark.gpus(2)
def test_with_checkpoints(home: Path) -> None:
    chance, until = random.Random(SEED), home / "until"
    training = ("--ddp", "--every", "10", *OVER_NCCL, "--soft-timeout", "8", "--hard-timeout", "30")
    endless = (*training, "--steps", "100000000", "--until", str(until))
    with standalone(home / "faults", *OPTIONS, arguments=endless) as run:
        iteration = wait_for_training(run, -1)
        for number in range(FAULTS):
            time.sleep(chance.uniform(0.0, 0.5))
            if number % 6 == 1:
                os.kill(run.pid(0), signal.SIGURG)  # it dies during its next save
            else:
                os.kill(run.pid(chance.randrange(RANKS)), chance.choice(SIGNALS))
            if number % 6 == 3:
                rank = chance.randrange(RANKS)
                wait_for("the restart", lambda rank=rank, old=iteration: run.reports(rank)[-1]["iteration"] > old)
                time.sleep(chance.uniform(0.0, 0.1))
                iteration = run.reports(rank)[-1]["iteration"]
                with contextlib.suppress(ProcessLookupError):
                    run.kill(rank)
            iteration = wait_for_training(run, iteration)
        steps = max(report["step"] for report in run.reports(0) if report["event"] == "step") + 50
        until.with_suffix(".new").write_text(str(steps))
        until.with_suffix(".new").rename(until)
        assert run.finish() == 0, run.text() + run.logs()
        digests = run.digests()
    with standalone(home / "quiet", *OPTIONS, arguments=(*training, "--steps", str(steps))) as run:
        assert run.finish(PATIENCE) == 0, run.text() + run.logs()
        assert run.digests() == digests
    assert len(digests) == 1


def wait_for_training(run: Run, after: int) -> int:
    """Waits until all ranks make steps in the same later iteration, and returns that."""

    def common() -> set[int] | None:
        run.check_alive()
        last = [(run.reports(rank) or [{"event": ""}])[-1] for rank in range(RANKS)]
        iterations = {report["iteration"] if report["event"] == "step" else -1 for report in last}
        return iterations if len(iterations) == 1 and min(iterations) > after else None

    return wait_for(f"steps after iteration {after}", common).pop()


@pytest.mark.gpus(4)
@pytest.mark.parametrize("model", size(["HSDP"], list(MODELS)))
def test_with_live_state(model: str, home: Path) -> None:
    kind, digests = MODELS[model], []
    for name, faults in (("quiet", ()), ("faults", ("--faults", str(FAULTS), "--seed", str(SEED)))):
        arguments = (str(home / name / "out"), *OVER_NCCL, "--steps", str(max(36, 3 * FAULTS)), *kind, *faults)
        with standalone(home / name, *OPTIONS, script=PROGRAMS / "train_live.py", arguments=arguments) as run:
            assert run.finish(PATIENCE) == 0, run.text() + run.logs()
            digests.append(run.digests())
    assert digests[0] == digests[1]
    assert len(list((home / "faults/out").glob("fault_*"))) >= FAULTS
    if "--device-id" in kind:
        return  # torch 2.14 can't always abort split groups. Such ranks are replaced, and steps may be repeated.
    done = [report["step"] for report in run.reports(0) if report["event"] == "step"]
    assert done == sorted(set(done)), "a committed step was repeated"
