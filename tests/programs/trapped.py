"""A training that fails after each restore, because a restored variable describes something that its process has lost.

    trapped.py LOOP FAULT

LOOP is "custom", "track" or "trainer". The last rank is killed once, in step 12. With the FAULT "cache", a new process
lacks a table that only the first step makes. "nameless" fails without referring to a variable. "bug" and "late bug"
have no trap, but an error in step 15 or after the loop, where "late bug" also has its kill.
"""

import ctypes
import os
import signal
import sys
from pathlib import Path

import torch

LOOP, FAULT = sys.argv[1:]
STEPS, IS_LAST = 24, int(os.environ["RANK"]) == int(os.environ["WORLD_SIZE"]) - 1


class Offsets(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.linear, self.table_name, self.calls = torch.nn.Linear(2, 1), None, 0

    def forward(self, rows):
        if self.table_name is None:
            self.table_name = "OFFSET_TABLE"
            ctypes.CDLL(None).setenv(b"OFFSET_TABLE", b"0.25", 1)
        self.calls += 1
        fail_at(self.calls)
        offset = float(read_table(self.table_name if FAULT == "cache" else ""))
        return {"loss": (self.linear(rows) + offset).square().mean()}


def read_table(name):
    getenv = ctypes.CDLL(None).getenv
    getenv.restype = ctypes.c_char_p
    return getenv(name.encode()) if name else 0


def kill_once():
    if IS_LAST and not os.path.exists("killed"):
        os.mkdir("killed")
        os.kill(os.getpid(), signal.SIGKILL)


def fail_at(call):
    if call == 12 and FAULT != "late bug":
        kill_once()
    if call == 15 and FAULT == "bug":
        raise KeyError("label")


torch.manual_seed(0)
torch.distributed.init_process_group("gloo")
model = Offsets()
if LOOP == "trainer":
    import transformers

    arguments = transformers.TrainingArguments(
        "model", max_steps=STEPS, save_strategy="no", use_cpu=True, report_to=[], disable_tqdm=True
    )
    transformers.Trainer(model, arguments, train_dataset=[{"rows": row} for row in torch.randn(64, 2)]).train()
else:
    wrapped = torch.nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    if LOOP == "track":
        import seamark

        steps = seamark.track("state", model=wrapped, optimizer=optimizer).steps(STEPS)
    else:
        steps = range(STEPS)
    for _ in steps:
        if FAULT == "nameless" and optimizer.state_dict()["param_groups"][0]["lr"] < 0.1:
            float(read_table("OFFSET_TABLE"))
        optimizer.zero_grad()
        wrapped(torch.randn(4, 2))["loss"].backward()
        optimizer.step()
        optimizer.param_groups[0]["lr"] = 0.05
if FAULT == "late bug":
    kill_once()
    torch.distributed.barrier()
    raise KeyError("metric")
Path(f"done-{os.environ['RANK']}").touch()
torch.distributed.destroy_process_group()
