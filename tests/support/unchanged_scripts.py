"""Runs a framework's script under torchrun, and with ``--auto-resume`` and faults, and compares what it computes."""

from __future__ import annotations

import itertools
import json
from collections.abc import Sequence
from pathlib import Path

from support.checkout import PROGRAMS
from support.standalone import Run, standalone, torchrun

UNCHANGED = PROGRAMS / "unchanged"
WITH_FAULTS = PROGRAMS / "with_faults.py"
WITH_TRANSFORMERS = UNCHANGED / "with_transformers.py"
CUSTOM_LOOP = (PROGRAMS / "own_loops" / "on_ranks.py", "ddp")
FAULTS = "backward:3,update:6,evaluation:10,save:15"
"""In the middle of an epoch, at its end, in an evaluation and in a save."""
PRELOAD = ("--preload", "numpy,torch,torch._dynamo,transformers.trainer,transformers.models.llama.modeling_llama")
"""Cheaper for two cores than a spare process for each rank that imports these."""


def steps_by_process(out: Path, rank: int) -> list[list[str]]:
    """For each process of a rank, the digests of the weights and the optimizer after its steps."""
    reports = map(json.loads, (out / f"rank_{rank}.jsonl").read_text().splitlines())
    return [[report["sha256"] for report in own] for _, own in itertools.groupby(reports, lambda report: report["pid"])]


def train_plainly(out: Path, command: Sequence[str | Path], *, ranks: int = 2, timeout: float = 300.0) -> Path:
    torchrun(WITH_FAULTS, str(out), "none", *map(str, command), ranks=ranks, timeout=timeout)
    return out


def train_with_faults(
    home: Path,
    faults: str,
    command: Sequence[str | Path],
    *options: str,
    ranks: int = 2,
    code: int = 0,
    timeout: float = 300.0,
) -> str:
    """The terminal's text. The script runs in ``home / "out"``."""
    options = ("--nproc-per-node", str(ranks), "--auto-resume", *options)
    with standalone(
        home, *options, script=WITH_FAULTS, arguments=(str(home / "out"), faults, *map(str, command))
    ) as run:
        assert run.finish(timeout) == code, run.text() + run.logs()
        assert len(list(run.out.glob("fault_*"))) == faults.count(":"), (
            "a fault was left out\n" + run.text() + run.logs()
        )
        record_report(run)
        return " ".join(run.text().split())


def record_report(run: Run) -> None:
    """Keeps what a finished job says about repeated steps, for ``check_same_training``."""
    with (run.out / "reported.jsonl").open("a") as file:
        print(json.dumps([outcome["steps"] for outcome in run.why()["outcomes"] if outcome["step"] >= 0]), file=file)


def reported_steps(out: Path) -> list[int]:
    """For each restart, the finished steps that its job says were repeated. A later job must repeat none."""
    path = out / "reported.jsonl"
    jobs = map(json.loads, path.read_text().splitlines()) if path.exists() else ()
    return [steps for job in jobs for steps in (0, *job)][1:]


def check_same_training(out: Path, plain: Path, *, ranks: int = 2, updates: int = 1, skipped: int = 0) -> list[int]:
    """Each step and ``result.json`` are bitwise identical to the plain run's, and the repeated steps are as reported.

    Args:
        updates: the calls of an optimizer in each step.
        skipped: the steps of the run that call none.

    Returns:
        The updates that rank 0 repeats after each restart.
    """
    by_rank = []
    for rank in range(ranks):
        (expected,), known, repeated = steps_by_process(plain, rank), {}, []
        for steps in steps_by_process(out, rank):
            repeated.append(len(known.keys() & steps))
            known |= dict.fromkeys(steps)
        differing = [number for number, pair in enumerate(itertools.zip_longest(known, expected)) if len(set(pair)) > 1]
        assert not differing, f"rank {rank} differs from step {differing[0]} on"
        by_rank.append(repeated[1:])
    reported = reported_steps(out)
    for steps, *repeated in itertools.zip_longest(reported, *by_rank, fillvalue=0):
        # The interrupted step may have made its update, but it is not finished.
        assert steps - skipped <= max(repeated) / updates <= steps + 1, f"repeated {by_rank}, but reported {reported}"
    if (plain / "result.json").exists():
        assert json.loads((out / "result.json").read_text()) == json.loads((plain / "result.json").read_text())
    return by_rank[0]
