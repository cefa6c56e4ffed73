"""The only part of a generated script that is not ordinary training code: it causes failures and records results.

A trial puts it into a ``site-packages`` directory, so that Seamark does not take it for a part of the script. Its
counts are in files, which outlive the process.
"""

import contextlib
import ctypes
import gc
import json
import multiprocessing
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
LARGE = 256 << 10
"""The bytes from which a tensor or a file counts as a part of a large state."""
SNAPSHOT_UPDATES, SNAPSHOT_SECONDS = 10, 2.0
"""A process that has trained for so many updates and so long has had the time to take a snapshot."""
CGROUP = Path("/sys/fs/cgroup")
SLOW_IMPORTS = ("torch", "lightning.pytorch", "transformers.trainer")
_update_times = []


def _append(name, text):
    """Returns the size of the file."""
    file = os.open(RECORDS / f"{name}-{RANK}", os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    try:
        os.write(file, text.encode())
        return os.fstat(file).st_size
    finally:
        os.close(file)


def _take(name):
    """Removes a record, and returns whether it was there. Seamark would count ``os.unlink`` as the script's output."""
    return ctypes.CDLL(None).unlink(os.fsencode(RECORDS / name)) == 0


def _updates():
    return _append("updates", "") // len(UPDATE.format(0, 0))


def _after_update(optimizer, *_):
    weights = (getattr(weight, "_local_tensor", weight) for weight in optimizer.param_groups[0]["params"])
    checksum = zlib.crc32(b"".join(weight.detach().cpu().numpy().tobytes() for weight in weights))
    _append("updates", UPDATE.format(os.getpid(), checksum))
    if (RECORDS / "measures-state").exists():
        _append("state-bytes", "{} {}\n".format(*_state_bytes()))
    if not _update_times:
        _record_source()
    _update_times.append(time.monotonic())
    pause = RECORDS / f"pause-{_updates()}"
    while RANK == 0 and pause.exists():
        time.sleep(0.01)
    if (pace := RECORDS / "pace").exists():
        # Further checkpoints have to fall due until one of them is cut.
        time.sleep(float(pace.read_text()) * (3 if (RECORDS / "cutting").exists() else 1))


def _state_bytes():
    """The bytes of the large tensors that this process has now: without the gradients, and of these alone."""
    gc.collect()
    tensors = [each for each in gc.get_objects() if issubclass(type(each), torch.Tensor)]
    gradients = _storages(each.grad for each in tensors if each.is_leaf and each.grad is not None)
    others = [size for address, size in _storages(tensors).items() if address not in gradients]
    return sum(others), sum(gradients.values())


def _storages(tensors):
    """By its address, the size of each large storage. The tensors that the compiler traces with have none."""
    local = (getattr(tensor, "_local_tensor", tensor) for tensor in tensors)
    real = (each for each in local if type(each) in (torch.Tensor, torch.nn.Parameter) and not each.is_meta)
    storages = (each.untyped_storage() for each in real if not each.is_sparse)
    return {storage.data_ptr(): storage.nbytes() for storage in storages if storage.nbytes() >= LARGE}


def _record_source():
    """Records where the state has come from, if the last process was killed when it had a snapshot."""
    if RANK == 0 and _take("had-snapshot"):
        from seamark._worker.calls.running_calls import current_call

        _append("sources", f"{current_call().state_source}\n")


def _has_had_time_for_snapshot():
    return len(_update_times) >= SNAPSHOT_UPDATES and _update_times[-1] - _update_times[0] >= SNAPSHOT_SECONDS


def use_memory(step):
    """In a mock container, sets the limit in the first step, and allocates nearly all of it in a late one."""
    _append("steps", f"{step}\n")
    if RANK or not (plan := RECORDS / "peak").exists():
        return
    late_step, size, headroom = map(int, plan.read_text().split())
    # The limit follows the script's own growth, so that the peak always fits without snapshots.
    if step == late_step or (CGROUP / "memory.max").read_text() == "max\n":
        _set_limit(headroom)
    if step == late_step:
        block = b"." * size
        # The mock kills instead of reporting a use above the limit.
        while _number_in("memory.max") - _number_in("memory.current") > headroom - len(block) // 2:
            time.sleep(0.01)
        time.sleep(0.3)


def _number_in(name):
    return int((CGROUP / name).read_text())


def _set_limit(headroom):
    request = CGROUP / "mock.headroom"
    file = os.open(request, os.O_WRONLY | os.O_CREAT)
    os.write(file, b"%d" % headroom)
    os.close(file)
    while request.exists():
        time.sleep(0.01)


def _mock_disk():
    """Lets the fsync of a large file take its time at the trial's rate, and kills one rank in its second one."""
    fsync = os.fsync
    rate = RECORDS / "disk-rate"

    def mock_fsync(file):
        size = os.fstat(file if isinstance(file, int) else file.fileno()).st_size
        if size >= LARGE:
            if rate.exists():
                time.sleep(size / float(rate.read_text()))
            if _append("writes", ".") == 2:
                _kill_write()
        fsync(file)

    os.fsync = mock_fsync


def _kill_write():
    from seamark._worker.stops import preemption

    if not preemption.has_sigterm() and _take("kills-write"):
        _append("killed-writes", "kill\n")
        _kill()


def _kill():
    if _has_had_time_for_snapshot():
        with contextlib.suppress(FileExistsError):
            os.mknod(RECORDS / "had-snapshot")
    os.kill(os.getpid(), signal.SIGKILL)


def visit(line):
    """Notes a line, and the number of updates before it."""
    _append("lines", f"{line} {_updates()}\n")


def batch(inputs, *place):
    """Notes a batch that the model gets, at a place such as "training", the epoch and the index."""
    checksum = zlib.crc32(inputs.detach().cpu().numpy().tobytes())
    _append("batches", f"{' '.join(map(str, place))} {checksum:08x}\n")


def _vanish():
    with contextlib.suppress(FileExistsError):
        os.mknod(RECORDS / "vanish")
    os.kill(os.getpid(), signal.SIGSTOP)


def fail(number, kind, *, rank, visit, cuts=False):
    """Causes a failure when a rank gets here for the given time, counted over all its processes.

    With ``cuts``, the machine vanishes at a later write to the checkpoint directory.
    """
    if rank != RANK or _append(f"visits-{number}", ".") != visit:
        return
    _append("failures", f"{number}\n")
    if cuts:
        os.mknod(RECORDS / "cutting")
        if kind == "vanish":
            return
    if kind == "kill":
        _kill()
    if kind == "vanish":
        _vanish()
    if kind == "exception":
        raise RuntimeError(f"the planned failure {number}")
    from seamark._worker.stops import preemption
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
        is_large = not own.is_sparse and own.nbytes >= LARGE
        data = own.cpu().flatten().view(torch.uint8).numpy() if is_large else repr(own.tolist()).encode()
        return {path: f"{own.dtype} {zlib.crc32(data):08x}"}
    return {path: repr(value)}


def finish(**results):
    if (RECORDS / "cutting").exists():
        # The checkpoints have had too few writes for the cut.
        _vanish()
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
    # Otherwise each worker of a script in a package would import these again, which takes seconds.
    multiprocessing.set_forkserver_preload(["__main__", *(name for name in SLOW_IMPORTS if name in sys.modules)])
    register_optimizer_step_post_hook(_after_update)
    if (RECORDS / "disk-rate").exists() or (RECORDS / "kills-write").exists():
        _mock_disk()
