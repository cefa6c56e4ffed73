"""Runs the examples of docs/frameworks.md and wrapped_trainers.md, for the tests on processors and those on GPUs."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from pathlib import Path

from support.checkout import PROGRAMS, ROOT
from support.standalone import FRAMEWORKS, standalone, torchrun

STEPS = {"transformers": 30, "Lightning": 32, "Accelerate": 30}
EXAMPLES = tuple(STEPS)
TWO_RANKS = ("--nproc-per-node", "2", *FRAMEWORKS)
"""Importing the frameworks takes seconds, so the keeper does it."""
ANY_FAILED = ("--restart-policy", "any-failed")
NO_CHANCE = {"Dropout(0.1)": "Dropout(0.0)", "shuffle=True": "shuffle=False"}
"""Live state sets the random numbers of each step. Only a loop that draws none has the bits of the unported script."""
PAGE = ROOT / "docs/frameworks.md"

OLD_ACCELERATE_LOOP = """
import sys
import seamark, torch
from accelerate import Accelerator

def build():
    model = torch.nn.Linear(8, 1)
    return {"model": model, "optimizer": torch.optim.SGD(model.parameters(), lr=0.01)}

@seamark.Wrapper()
def main(call: seamark.CallWrapper) -> None:
    accelerator = Accelerator(mixed_precision="fp16")
    live = call.live(build, sys.argv[1], every=1)
    model = accelerator.prepare(live.model)
    for step in live.steps(5):
        accelerator.backward(model(torch.randn(4, 8, device=accelerator.device)).square().mean())
        live.commit(live.optimizer.step, live.optimizer.zero_grad)

main()
"""


def trained(
    home: Path,
    *examples: str,
    options: tuple[str, ...] = (),
    repeated: int = 5,
    changes: Mapping[str, str] | None = None,
) -> dict[str, set[str]]:
    """By example, the digests of the parameters on all ranks. ``changes`` replaces texts in the examples."""
    arguments = (str(home / "out"), *examples, *(["--unwrapped"] if options == ANY_FAILED else []))
    for old, new in (changes or {}).items():
        assert old in PAGE.read_text() + (PROGRAMS / "wrapped_trainers.md").read_text()
        arguments += ("--replace", old, new)
    with standalone(home, *TWO_RANKS, *options, script=PROGRAMS / "train_framework.py", arguments=arguments) as run:
        assert run.finish(170.0) == 0, run.text() + run.logs()
        for name in EXAMPLES:
            steps = [report for report in run.reports(0) if report["event"] == "step" and report["example"] == name]
            assert len(steps) <= STEPS[name] + repeated, f"{name}: steps before the last checkpoint were repeated"
        done = [report for rank in range(2) for report in run.reports(rank) if report["event"] == "done"]
    assert len(list(home.glob("out/fault of *"))) == sum(":" in example for example in examples), "a fault was left out"
    return {name: {report["sha256"] for report in done if report["example"] == name} for name in EXAMPLES}


def unported_accelerate(*arguments: str) -> tuple[str, list[int]]:
    """The digest of the parameters that Accelerate trains without Seamark, and the steps that it has skipped."""
    (result,) = re.findall(r"RESULT (.*)", torchrun(PROGRAMS / "unported_accelerate.py", *arguments))
    return tuple(json.loads(result))


def old_accelerate_loop(home: Path) -> str:
    """What the terminal says about a loop with fp16 that uses ``call.live`` instead of ``live_state``."""
    script = home / "script.py"
    script.write_text(OLD_ACCELERATE_LOOP)
    with standalone(home, *TWO_RANKS, script=script, arguments=(str(home / "ckpt"),)) as run:
        assert run.finish() == 3, run.text() + run.logs()
        assert not list(home.glob("ckpt/step*"))
        return " ".join(run.text().split())
