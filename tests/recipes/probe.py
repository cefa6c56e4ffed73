"""The only part of a generated script that is not ordinary training code: it causes failures and records results.

A trial puts it into a ``site-packages`` directory, so that Seamark does not take it for a part of the script. Its
counts are in files, which outlive the process.
"""

import json
import os
import signal
import sys
import time
import zlib
from pathlib import Path

import numpy
import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

RECORDS, RANK = Path("../records").absolute(), int(os.environ.get("RANK", "0"))
UPDATE = "{:8} {:08x}\n"
"""The record of an update: the process, and a checksum of the weights. Its fixed length makes counting cheap."""


def _append(name, text):
    """Returns the size of the file."""
    file = os.open(RECORDS / f"{name}-{RANK}", os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    try:
        os.write(file, text.encode())
        return os.fstat(file).st_size
    finally:
        os.close(file)


def _updates():
    return _append("updates", "") // len(UPDATE.format(0, 0))


def _after_update(optimizer, *_):
    weights = (getattr(weight, "_local_tensor", weight) for weight in optimizer.param_groups[0]["params"])
    checksum = zlib.crc32(b"".join(weight.detach().cpu().numpy().tobytes() for weight in weights))
    _append("updates", UPDATE.format(os.getpid(), checksum))
    pause = RECORDS / f"pause-{_updates()}"
    while RANK == 0 and pause.exists():
        time.sleep(0.01)
    if (pace := RECORDS / "pace").exists():
        time.sleep(float(pace.read_text()))


def visit(line):
    """Notes a line, and the number of updates before it."""
    _append("lines", f"{line} {_updates()}\n")


def fail(number, kind, *, rank, visit):
    """Causes a failure when a rank gets here for the given time, counted over all its processes."""
    if rank != RANK or _append(f"visits-{number}", ".") != visit:
        return
    _append("failures", f"{number}\n")
    if kind == "kill":
        os.kill(os.getpid(), signal.SIGKILL)
    if kind == "vanish":
        os.mknod(RECORDS / "vanish")
        os.kill(os.getpid(), signal.SIGSTOP)
    if kind == "exception":
        raise RuntimeError(f"the planned failure {number}")
    from seamark import preemption
    from seamark._worker.stops.script_handlers import stop_request

    os.mknod(RECORDS / "sigterm")
    while not preemption.has_sigterm() and not stop_request():
        time.sleep(0.01)


class SlowToSnapshot(torch.nn.Module):
    """Simulates a large state, so that with the default settings few steps get snapshots.

    A trial can let it be fast for some updates, so that the last snapshot falls at different places of an epoch.
    """

    def get_extra_state(self):
        is_for_snapshot, start = sys._getframe(1).f_globals["__name__"].startswith("seamark."), RECORDS / "slow-from"
        if is_for_snapshot and (not start.exists() or _updates() >= int(start.read_text())):
            _append("slow-snapshots", f"{_updates()}\n")
            time.sleep(0.5)
        # safetensors can save nothing but tensors.
        return torch.zeros(1)

    def set_extra_state(self, _):
        pass


def digests(value, path=""):
    """By their paths, short texts for all values in a state."""
    if hasattr(value, "state_dict"):
        value = value.state_dict()
    if isinstance(value, dict | list | tuple):
        items = value.items() if isinstance(value, dict) else enumerate(value)
        return {name: text for key, item in items for name, text in digests(item, f"{path}/{key}").items()}
    if isinstance(value, numpy.ndarray):
        return {path: repr(value.tolist())}
    if isinstance(value, torch.Tensor):
        own = getattr(value, "_local_tensor", value).detach()
        return {path: f"{own.dtype} {zlib.crc32(repr(own.tolist()).encode()):08x}"}
    return {path: repr(value)}


def finish(**results):
    _append("results", json.dumps(digests(results)) + "\n")
    counters = torch._dynamo.utils.counters
    _append("compilations", f"{counters['stats']['unique_graphs']} graphs, {counters['graph_break'].total()} breaks\n")


def begin():
    """An unseeded reference gets the seed that the job had, and all processes count their updates.

    The script has to call it: a standby process may import this module, and never become a rank.
    """
    if (seed := RECORDS / f"given-seed-{RANK}").exists():
        torch.manual_seed(int(seed.read_text()))
    _append("seeds", f"{torch.initial_seed()}\n")
    register_optimizer_step_post_hook(_after_update)
