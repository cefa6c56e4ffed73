"""Runs a script that knows nothing of Seamark, records its steps, and kills its ranks at chosen moments.

    with_faults.py OUT MOMENT:STEPS,... SCRIPT ARGUMENTS
    with_faults.py OUT backward:3,update:5,evaluation:6,save:9 -m MODULE ARGUMENTS

Each fault comes once, at the first such moment after so many steps. ``term`` sends SIGTERM to the launcher,
``error`` raises an exception, and at ``pause`` the rank waits for a signal. The hooks are torch's, so they work for any
framework.

``start`` comes before the first update, and ``end`` after the script's last line. ``restore`` comes in a restarted
process, when the script raises the audit event "test.restore", or else before its first update.
With HIDDEN_STATE in the environment, each step depends on a random number generator in C.
"""

from __future__ import annotations

import contextlib
import ctypes
import hashlib
import json
import os
import runpy
import signal
import subprocess
import sys
import time
import traceback
from pathlib import Path

import psutil
import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from seamark._worker.stops import preemption

OUT, FAULTS = Path(sys.argv[1]).absolute(), [fault.split(":") for fault in sys.argv[2].split(",") if fault != "none"]
RANK, RANKS, PID = int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1")), os.getpid()
REPORTS = OUT / f"rank_{RANK}.jsonl"
OUT.mkdir(parents=True, exist_ok=True)
seen = {json.loads(line)["sha256"] for line in REPORTS.read_text().splitlines()} if REPORTS.exists() else set()
steps_of_process = 0


def inner_tensors(tensor):
    """The plain tensors in a DTensor or in one of torchao."""
    if not hasattr(tensor, "__tensor_flatten__"):
        return [tensor]
    inner = (getattr(tensor, name) for name in tensor.__tensor_flatten__()[0])
    return [part for each in inner if torch.is_tensor(each) for part in inner_tensors(each)]


def after_update(optimizer, *_):
    global steps_of_process
    callers = {frame.f_code.co_name for frame, _ in traceback.walk_stack(None)}
    if not optimizer.defaults or "init_optim_state" in callers:
        # torchtitan's container of optimizers is one too, and lets them make an empty step before it loads a state.
        return
    weights = [weight for group in optimizer.param_groups for weight in group["params"]]
    states = [value for entry in optimizer.state.values() for value in entry.values() if torch.is_tensor(value)]
    # The CPU must not read paged state. The next weights show it.
    states = [value for value in states if not hasattr(value, "is_paged")]
    tensors = (part.detach().cpu().contiguous() for tensor in weights + states for part in inner_tensors(tensor))
    digest = hashlib.sha256(b"".join(tensor.reshape(-1).view(torch.uint8).numpy().tobytes() for tensor in tensors))
    seen.add(digest.hexdigest())
    steps_of_process += 1
    # With an opener, --auto-resume does not take the file for a log, and leaves the repeated steps in it.
    with open(REPORTS, "a", opener=os.open) as file:
        line = {"event": "step", "sha256": digest.hexdigest(), "pid": PID, "at": time.monotonic()}
        print(json.dumps(line), file=file)
    reach("update")


def reach(moment, before=lambda: None):
    for number, (planned, steps) in enumerate(FAULTS):
        done = OUT / f"fault_{number}"
        if done.exists():
            continue
        # Only rank 0 is sure to write files.
        is_victim = (0 if moment == "save" else (number + 1) % RANKS) == RANK and os.getpid() == PID
        is_due = moment == "end" or bool(steps_of_process) != (moment in ("start", "restore"))
        if is_victim and planned == moment and len(seen) >= int(steps) and is_due:
            before()
            with open(done, "a", opener=os.open) as file:
                file.write(str(time.monotonic()))
            if moment == "error":
                raise ValueError("a planned error")
            if moment not in ("term", "pause"):
                os.kill(PID, signal.SIGKILL)
            if moment == "term":
                preempt()
            while not preemption.has_sigterm():
                time.sleep(0.01)
        return


def preempt():
    if job := os.environ.get("SLURM_JOB_ID"):
        subprocess.run(["scancel", "--batch", "--signal=TERM", job], check=True)
    elif (OUT / "command.pid").exists():
        # In a suite, the ranks are not below seamark run.
        os.kill(int((OUT / "command.pid").read_text()), signal.SIGTERM)
    else:
        next(parent for parent in psutil.Process().parents() if "seamarkd.cli" in parent.cmdline()).terminate()


def backward(*arguments, plain=torch.autograd.backward, **named):
    for moment in ("start", "restore", "backward", "error", "term", "pause"):
        reach(moment)
    # A resume under DDP makes empty backward passes, which could happen to bring that generator to its old state.
    if "HIDDEN_STATE" in os.environ and not sys._getframe(1).f_globals["__name__"].startswith("seamark."):
        # The next dropout gets other random numbers.
        torch.rand(1 + ctypes.CDLL(None).lrand48() % 1000)
    return plain(*arguments, **named)


def save(thing, file, *arguments, plain=torch.save, **named):
    def tear():
        with contextlib.suppress(TypeError):
            os.truncate(file, 100)

    plain(thing, file, *arguments, **named)
    reach("save", tear)


def before_forward(*_):
    if not torch.is_grad_enabled():
        reach("evaluation")


# Without this, FSDP2 of torch 2.14 now and then computes with wrong weights on GPUs: see docs/train/gpu.md.
torch.accelerator.current_stream = torch.cuda.current_stream
register_optimizer_step_post_hook(after_update)
torch.autograd.backward, torch.save = backward, save
if any(moment == "evaluation" for moment, _ in FAULTS):
    torch.nn.modules.module.register_module_forward_pre_hook(before_forward)
if any(moment == "restore" for moment, _ in FAULTS):
    sys.addaudithook(lambda event, _: event == "test.restore" and reach("restore"))
os.chdir(OUT)
if sys.argv[3] == "-m":
    sys.argv = sys.argv[4:]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
else:
    sys.argv = sys.argv[3:]
    sys.path.insert(0, os.path.dirname(os.path.abspath(sys.argv[0])))
    runpy.run_path(sys.argv[0], run_name="__main__")
reach("end")
