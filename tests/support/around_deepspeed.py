"""Runs the custom loop around ``deepspeed.initialize`` through failures, on CPUs or on GPUs."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from support.checkout import PROGRAMS
from support.unchanged_scripts import train_plainly, train_with_faults

SCRIPT = PROGRAMS / "own_loops" / "around_deepspeed.py"


def result_in(out: Path) -> Any:
    return json.loads((out / "result.json").read_text())


def check_failures(home: Path, kind: str, preload: str, *, ranks: int = 2) -> Any:
    """Kills, an exception and SIGTERM leave the weights, the log and the script's checkpoints of torchrun.

    Returns:
        The script's result.
    """
    command, options = [SCRIPT, *kind.split()], ("--preload", preload, "--checkpoint-dir", str(home / "snapshots"))
    plain = train_plainly(home / "plain", command, ranks=ranks)
    # DeepSpeed calls the optimizer for each flat tensor, and with_faults.py counts these calls.
    calls = len((plain / "rank_0.jsonl").read_text().splitlines())
    shares = {"update": 0.2, "save": 0.3, "error": 0.55, "term": 0.7}
    faults = ",".join(f"{moment}:{int(share * calls)}" for moment, share in shares.items())
    first = train_with_faults(home, faults, command, *options, ranks=ranks, code=143)
    second = train_with_faults(home, faults, command, *options, ranks=ranks)
    assert result_in(home / "out") == result_in(plain), first + second
    assert "resumed from step" in first, first
    assert "the training continues from" in second
    assert first.count("note:") == first.count("note: auto-resume is attached") == 1, first
    assert "differ" not in first + second
    return result_in(plain)
