"""``train_through_upgrade.py KIND OUT``: a training on two ranks that each release can run, for tests of upgrades.

KIND is ``tracked`` (since 0.3.0, without the wrapper), ``custom`` (a plain loop with a log, for ``--auto-resume``),
``live`` (since 0.2.0), ``checkpoints``, or ``late``, which first uses ``seamark.checkpoints`` after a pause.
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


def summed_gradient(call: seamark.CallWrapper | None, out: Path, weights: torch.Tensor, step: int) -> torch.Tensor:
    if step in PAUSES:
        say(out, "paused", step=step)
        while not (out / f"go-{step}").exists():
            if call is not None:
                call.ping()
            elif seamark.preempted():  # A tracked loop saves only between two steps.
                (out / f"go-{step}").touch()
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


def with_track(out: Path) -> torch.Tensor:
    made = build()
    for step in seamark.track(out / "saved", **made).steps(STEPS):
        say(out, "began", number=step)
        # A tracked loop has no ping, and a pause may take longer than the timeout for hangs.
        with seamark.section("pause", timeout=600.0):
            made["model"][0].grad = summed_gradient(None, out, made["model"][0], step)
        made["optimizer"].step()
    return made["model"][0].detach()


def with_custom_loop(out: Path) -> torch.Tensor:
    model, optimizer = build().values()
    for step in range(STEPS):
        model[0].grad = summed_gradient(None, out, model[0], step)
        optimizer.step()
        with (out / f"steps-{dist.get_rank()}.csv").open("a") as log:
            log.write(f"{step}\n")
    return model[0].detach()


def with_checkpoints(call: seamark.CallWrapper, out: Path, first_save: int) -> torch.Tensor:
    state = {"weights": torch.arange(4.0), "step": 0}
    if (out / "saved").exists() and (newest := seamark.checkpoints.latest(out / "saved")):
        state = seamark.checkpoints.load(newest)
    dist.barrier()
    weights = state["weights"]
    for step in range(state["step"], STEPS):
        weights = weights - 0.125 * summed_gradient(call, out, weights, step)
        call.ping()
        if dist.get_rank() == 0 and step + 1 >= first_save and (step + 1) % EVERY == 0:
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
    if kind == "tracked":
        weights = with_track(out)
    elif kind == "custom":
        weights = with_custom_loop(out)
    elif kind == "live":
        weights = with_live_state(call, out)
    else:
        weights = with_checkpoints(call, out, 2 * EVERY if kind == "late" else 0)
    say(out, "done", weights=weights.tolist(), changed=changed_parts())


if __name__ == "__main__":
    (train if sys.argv[1] in ("tracked", "custom") else seamark.Wrapper()(train))(sys.argv[1], Path(sys.argv[2]))
