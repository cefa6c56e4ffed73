"""Makes the calls that a loop of ``seamark.track`` makes, with a step number in a file as its whole state.

Arguments: a directory, the number of steps, and what rank 1 does in its third step of each start, separated by commas.
"""

import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

import seamark
from seamark._worker.calls.running_calls import current_call, watched

out, steps, faults = Path(sys.argv[1]), int(sys.argv[2]), sys.argv[3].split(",")
rank = int(os.environ["RANK"])


def say(event, **more):
    with (out / f"rank_{rank}.jsonl").open("a") as file:
        print(json.dumps({"event": event, "pid": os.getpid(), "at": time.monotonic(), **more}), file=file)


def load_batch(fault):
    say("fault", kind=fault)
    if fault == "kill":
        os.kill(os.getpid(), signal.SIGKILL)
    elif fault == "stop":
        os.kill(os.getpid(), signal.SIGSTOP)
        # The restart wakes the rank before it ends it. In between, it must not use up the steps of the later faults.
        time.sleep(600)
    elif fault == "raise":
        raise ValueError("a bad batch")
    elif fault == "hang":
        time.sleep(600)
    elif fault == "section":
        with seamark.section("load", timeout=0.3):
            time.sleep(600)


def train():
    out.mkdir(exist_ok=True)
    say("started")
    dist.init_process_group("gloo")
    say("group")
    call = current_call()
    seamark.preempted()
    saved = max((int(path.name) for path in out.glob("[0-9]*")), default=0)
    dist.barrier()
    call.repeated_steps, call.state_source = 1, "memory" if rank else "other host"
    call.stamp("state_ready")
    restarts = call.restarts
    try:
        with watched(call):
            for step in range(saved, steps):
                if rank == 1 and step == saved + 2 and restarts < len(faults):
                    load_batch(faults[restarts])
                dist.all_reduce(torch.ones(1))
                call.finished(step + 1)
                say("step", step=step, iteration=restarts)
                (out / str(step + 1)).touch()
                call.saved(step + 1)
                dist.barrier()
    finally:
        dist.destroy_process_group()


def left_early():
    with watched(current_call()):
        yield


def train_and_close():
    earlier.close()
    train()


if "wrapped" in sys.argv:
    # A loop outside of the wrapper, whose generator is closed late, must not disturb the wrapped function.
    next(earlier := left_early())
    seamark.Wrapper()(train_and_close)()
else:
    train()
