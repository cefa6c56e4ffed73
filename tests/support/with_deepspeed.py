"""Runs the script with DeepSpeed through kills, on CPUs or on GPUs."""

from __future__ import annotations

import importlib.util
import json
import math
from pathlib import Path

import pytest

from support.checkout import PROGRAMS
from support.proofs import size
from support.standalone import torchrun
from support.unchanged_scripts import UNCHANGED, check_same_training, train_with_faults

needs_deepspeed = pytest.mark.skipif(importlib.util.find_spec("deepspeed") is None, reason="needs DeepSpeed")

SCRIPT = UNCHANGED / "with_deepspeed.py"
STEPS = 18
FRAMEWORK = "numpy,torch,torch._dynamo,transformers.trainer,transformers.models.bert.modeling_bert"
PRELOAD = ("--preload", f"{FRAMEWORK},torch.utils.cpp_extension,deepspeed,deepspeed.runtime.zero.stage3")


def updates_per_step(plain: Path) -> int:
    """DeepSpeed calls the optimizer for each flat tensor, and with_faults.py counts these calls."""
    return len((plain / "rank_0.jsonl").read_text().splitlines()) // (STEPS - skipped_steps(plain))


def check_kills(home: Path, kind: str, plain: Path, *options: str) -> None:
    """Kills in the middle of an epoch, at its end, in an evaluation and in a save leave the bits of torchrun."""
    each = updates_per_step(plain)
    # Skipped steps are not counted, so with them the faults come later.
    steps = (2, 4, 6, 8) if skipped_steps(plain) else (3, 6, 10, 15)
    moments = zip(("backward", "update", "evaluation", "save"), steps, strict=True)
    faults = ",".join(f"{moment}:{step * each}" for moment, step in moments)
    terminal = train_with_faults(home, faults, [SCRIPT, *kind.split()], *options)
    check_same_training(home / "out", plain, updates=each, skipped=skipped_steps(plain))
    assert terminal.count("note:") - 1 == terminal.count("total_flos will differ") == ("zero3" in kind), terminal
    assert f" with ZeRO {kind[4]})" in terminal
    assert not (home / "out/trained/_seamark").exists()


def skipped_steps(out: Path) -> int:
    """The engine's own count goes back when it loads the best checkpoint."""
    history = json.loads((out / "result.json").read_text())["history"]
    return sum(entry.get("grad_norm") == math.inf for entry in history)


def check_engines() -> None:
    """In each configuration, an engine goes on from the state of another. The long form compiles DeepSpeedCPUAdam."""
    assert torchrun(PROGRAMS / "deepspeed_engines.py", *size([], ["offload"]), timeout=500.0).count("compared all") == 2
