"""Replicas that come to a bad end: ``train_until_ended.py OUT plain|track|live|trainer STEPS [DIRECTORY]``.

``OUT/plan`` names an ending, its moment and its step. Where a test has to end the job, ``OUT/reached`` appears.
"""

import hashlib
import json
import math
import os
import signal
import sys
import threading
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

OUT, ENTRY, STEPS, RANK = Path(sys.argv[1]), sys.argv[2], int(sys.argv[3]), int(os.environ["RANK"])
DIRECTORY = sys.argv[4] if sys.argv[4:] else str(OUT / "saved")
ENDING, MOMENT, AT = json.loads((OUT / "plan").read_text()) if (OUT / "plan").exists() else ("", "", -1)
if not os.path.isabs(DIRECTORY):
    # So each rank has a disk of its own.
    (OUT / f"disk{RANK}").mkdir(exist_ok=True)
    os.chdir(OUT / f"disk{RANK}")


def note(name, text):
    if RANK == 0:
        with (OUT / name).open("a") as file:
            print(text, file=file)


def end():
    if RANK or ENDING == "a bad step":
        return
    if ENDING == "an exception":
        raise NameError("name 'evaluate' is not defined")
    if ENDING == "exit code 3" and ENTRY == "live":
        raise seamark.RestartAbort("the test says so")
    if ENDING == "exit code 3":
        from seamark._worker.notices import abort_job

        abort_job("the test says so")
    note("reached", os.getpid())
    if MOMENT == "a step" and ENDING != "a hang":
        from seamark._worker.preemption import has_sigterm

        while not has_sigterm():
            time.sleep(0.01)
    else:
        threading.Event().wait()


def begin_step(step):
    """Returns a factor for the loss."""
    note("begun", step)
    if step == AT and MOMENT == "a restore" and ENDING != "a bad step":
        (OUT / "killed").touch()
        dist.barrier()
        os.kill(os.getpid(), signal.SIGKILL)
    if step == AT and MOMENT in ("a step", "a save"):
        end()
    if step == AT + 1 and (ENTRY, MOMENT) == ("live", "an evaluation"):
        # The code behind a commit is not repeated, so such a loop evaluates at the beginning of the next step.
        end()
    return math.nan if (step, ENDING) == (AT, "a bad step") else 1.0


def end_step(step):
    note("finished", step + 1 if ENDING != "a bad step" else min(step + 1, AT))
    if step == AT and MOMENT == "an evaluation" and ENTRY != "live":
        end()


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Linear(80, 80), nn.Dropout(0.1), nn.Linear(80, 80))

    def forward(self, inputs, labels=None):
        return {"loss": (self.layers(inputs) - inputs).square().mean() * FACTOR[0]}


FACTOR = [1.0]


def build():
    model = Model()
    torch.manual_seed(RANK)
    return {"model": model, "optimizer": torch.optim.AdamW(model.parameters())}


def loop(call: "seamark.CallWrapper" = None):
    dist.init_process_group("gloo")
    if call:
        live = call.live(build, DIRECTORY, seed=None, every=AT - 1 if MOMENT == "a save" else 1_000)
        model, optimizer, steps = live.model, live.optimizer, live.steps(STEPS)
    else:
        model, optimizer = (objects := build()).values()
        steps = seamark.track(DIRECTORY, **objects).steps(STEPS) if ENTRY == "track" else range(STEPS)
    for step in steps:
        FACTOR[0] = begin_step(step)
        model(torch.randn(4, 80))["loss"].backward()
        for parameter in model.parameters():
            dist.all_reduce(parameter.grad)
        live.commit(optimizer.step, optimizer.zero_grad) if call else (optimizer.step(), optimizer.zero_grad())
        end_step(step)
    return model


def with_trainer():
    import transformers

    class Endings(transformers.TrainerCallback):
        def on_step_begin(self, arguments, state, control, **_):
            FACTOR[0] = begin_step(state.global_step)

        def on_step_end(self, arguments, state, control, **_):
            end_step(state.global_step - 1)

    arguments = transformers.TrainingArguments(
        DIRECTORY,
        use_cpu=True,
        ddp_backend="gloo",
        max_steps=STEPS,
        save_strategy="no",
        disable_tqdm=True,
        report_to=[],
    )
    model, samples = Model(), [{"inputs": row} for row in torch.randn(240, 80)]
    transformers.Trainer(model, arguments, train_dataset=samples, callbacks=[Endings()]).train()
    return model


if "SEAMARK_JOB" in os.environ:
    import seamark
    from seamark._storage.disk.directory import Directory
    from seamark._storage.memory.index import SnapshotIndex

    if MOMENT == "a save":
        os.environ["SEAMARK_SAVE_EVERY"] = "0"
        Directory.write = lambda *_: threading.Event().wait()
    if MOMENT == "a restore" and (OUT / "killed").exists():
        SnapshotIndex.go_on_from = lambda *given, original=SnapshotIndex.go_on_from: end() or original(*given)

if ENTRY == "live":
    trained = seamark.Wrapper(idle_timeout=float(os.environ.get("SEAMARK_IDLE_TIMEOUT", 60)))(loop)()
else:
    trained = with_trainer() if ENTRY == "trainer" else loop()
note(
    "result", hashlib.sha256(b"".join(weight.detach().numpy().tobytes() for weight in trained.parameters())).hexdigest()
)
