"""``train_through_upgrade.py KIND OUT``: a training on two ranks, for tests that install Seamark under a job.

KIND is ``live``, or ``late``, which first uses ``seamark.checkpoints`` after a pause.
The ranks pause before the steps in PAUSES, until the file ``OUT/go-STEP`` exists.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from pathlib import Path

if "--monitor" in sys.argv:
    from seamark.autorestart import fork_and_monitor

    fork_and_monitor(restart_delay=0.0)

import torch
import torch.distributed as dist

import seamark

STEPS, EVERY, PAUSES = 40, 10, (15, 25)
IS_CHANGED = "import seamark._runtime_config as module; print(hasattr(module, 'CHANGED'))"


def gradient(weights: torch.Tensor, step: int, rank: int) -> torch.Tensor:
    return weights * (0.1 + rank / 7) - (step + 1) / 3


def say(out: Path, event: str, **fields: object) -> None:
    with (out / f"rank_{dist.get_rank()}.jsonl").open("a") as file:
        file.write(json.dumps({"event": event, "pid": os.getpid(), **fields}) + "\n")


def summed_gradient(call: seamark.CallWrapper, out: Path, weights: torch.Tensor, step: int) -> torch.Tensor:
    if step in PAUSES:
        say(out, "paused", step=step)
        while not (out / f"go-{step}").exists():
            call.ping()
            time.sleep(0.05)
    summed = gradient(weights.detach(), step, dist.get_rank())
    dist.all_reduce(summed)
    return summed


def build() -> dict[str, object]:
    model = torch.nn.ParameterList([torch.arange(4.0)])
    return {"model": model, "optimizer": torch.optim.SGD(model.parameters(), lr=0.125)}


def with_live_state(call: seamark.CallWrapper, out: Path) -> torch.Tensor:
    live = call.live(build, out / "saved", every=EVERY)
    for step in live.steps(STEPS):
        live.model[0].grad = summed_gradient(call, out, live.model[0], step)
        live.commit(live.optimizer.step, live.optimizer.zero_grad)
    return live.model[0].detach()


def with_checkpoints(call: seamark.CallWrapper, out: Path) -> torch.Tensor:
    state = {"weights": torch.arange(4.0), "step": 0}
    if (out / "saved").exists() and (newest := seamark.checkpoints.latest(out / "saved")):
        state = seamark.checkpoints.load(newest)
    dist.barrier()
    weights = state["weights"]
    for step in range(state["step"], STEPS):
        weights = weights - 0.125 * summed_gradient(call, out, weights, step)
        call.ping()
        if dist.get_rank() == 0 and step + 1 >= 2 * EVERY and (step + 1) % EVERY == 0:
            seamark.checkpoints.save(out / "saved", step + 1, {"weights": weights, "step": step + 1})
    return weights


def changed_parts() -> list[bool]:
    """For a child process, a module that is new to this process, and all others: is it of a changed Seamark?"""
    child = subprocess.run([sys.executable, "-c", IS_CHANGED], capture_output=True, text=True, check=True)
    seamark.RuntimeConfig()
    own = [module for name, module in sys.modules.items() if name.partition(".")[0] in ("seamark", "seamark_keeper")]
    return sorted({child.stdout == "True\n", *("CHANGED" in vars(module) for module in own)})


def train(kind: str, out: Path, call: seamark.CallWrapper = None) -> None:
    dist.init_process_group("gloo")
    weights = with_live_state(call, out) if kind == "live" else with_checkpoints(call, out)
    say(out, "done", weights=weights.tolist(), changed=changed_parts())


if __name__ == "__main__":
    seamark.Wrapper()(train)(sys.argv[1], Path(sys.argv[2]))
