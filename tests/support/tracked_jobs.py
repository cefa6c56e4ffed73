"""Runs ``programs/train_tracked.py`` with and without Seamark, and reads what its ranks report."""

from __future__ import annotations

import itertools
import json
from collections import defaultdict
from pathlib import Path

from support.checkout import PROGRAMS
from support.standalone import standalone, torchrun

SCRIPT = PROGRAMS / "train_tracked.py"
RANKS = 4
MODULES = (
    "numpy,torch,torch._dynamo,torch.distributed.fsdp,torch.distributed.optim,torch.distributed.pipelining,"
    "torch.distributed.tensor.parallel,seamark.inprocess.wrapper,seamark._tracking.tracked"
)
PRELOAD = ("--preload", MODULES)
"""Without it, four ranks or their spares import these modules at each of the many restarts."""


def steps_for(faults: int) -> str:
    return str(4 * faults + 8)


def reports(out: Path, rank: int, event: str, kind: str) -> list[dict]:
    lines = map(json.loads, (out / f"rank_{rank}.jsonl").read_text().splitlines())
    return [line for line in lines if (line["event"], line["kind"]) == (event, kind)]


def digests(out: Path, kind: str) -> list[str]:
    return [reports(out, rank, "done", kind)[-1]["sha256"] for rank in range(RANKS)]


def train_plainly(out: Path, *arguments: str, timeout: float = 300.0) -> Path:
    torchrun(SCRIPT, str(out), "--plain", *arguments, ranks=RANKS, timeout=timeout)
    return out


def train_tracked(home: Path, *arguments: str, timeout: float, options: tuple[str, ...] = PRELOAD) -> tuple[Path, str]:
    """The directory of the reports, and the terminal's text."""
    options = ("--nproc-per-node", str(RANKS), *options)
    with standalone(home, *options, script=SCRIPT, arguments=(str(home / "out"), *arguments)) as run:
        assert run.finish(timeout) == 0, run.text() + run.logs()
        return run.out, run.text()


def repeated_steps(out: Path, kind: str) -> list[int]:
    """For each restart, how many of the steps that all ranks had finished were made again.

    A resume takes no snapshot until it has compared the steps that were begun before it, so these don't count again.
    """
    finished: dict[int, dict[int, int]] = defaultdict(dict)
    begun: dict[int, list[int]] = defaultdict(list)
    for rank in range(RANKS):
        for report in reports(out, rank, "step", kind):
            finished[_attempt(report)][rank] = report["step"] + 1
        for report in reports(out, rank, "begins", kind):
            begun[_attempt(report)].append(report["step"])
    by_all = {attempt: min(steps.values()) for attempt, steps in finished.items() if len(steps) == RANKS}
    repeated = []
    for previous, attempt in itertools.pairwise(sorted(begun)):
        done = max((steps for earlier, steps in by_all.items() if earlier < attempt), default=0)
        compared = max((max(steps) + 1 for earlier, steps in begun.items() if earlier < previous), default=0)
        repeated.append(max(0, done - max(min(begun[attempt]), compared)))
    return repeated


def _attempt(report: dict) -> int:
    return int(report["attempt"].rpartition("_")[2])
