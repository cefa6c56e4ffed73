"""Asks this process about its machine, and about the parts of its training that no resume repeats."""

from __future__ import annotations

import contextlib
import functools
import sys
import zlib
from collections.abc import Sequence

import torch

from seamark._engine.resume_check.chances import Circumstances
from seamark._state.tracked_state import TrackedState
from seamark._storage.traces import GPU, MACHINE, StepRecord
from seamark._torch import gpu
from seamark._torch.compilers import has_compiled
from seamark._worker.errors.suspects import SUSPECTS

ENGINES = ("vllm", "sglang")


def machine_digests() -> dict[str, int]:
    """Returns the digests `MACHINE` and `GPU` for a step's record."""
    device = gpu.own()
    of_gpu = 0 if device is None else zlib.crc32(torch.cuda.get_device_name(device).encode())
    kernels = f"{_model_of_cpu()} {torch.get_num_threads()} {torch.__version__}"
    return {MACHINE: zlib.crc32(kernels.encode(), of_gpu), GPU: of_gpu}


def is_other_machine(records: Sequence[StepRecord]) -> bool:
    """Returns whether the latest of these records are from a machine with other kernels than this one."""
    own = machine_digests()[MACHINE]
    digests = {record.step: record.digests[MACHINE] for record in records if MACHINE in record.digests}
    return bool(digests) and digests[max(digests)] != own


@functools.cache
def _model_of_cpu() -> str:
    name = ""
    with contextlib.suppress(OSError), open("/proc/cpuinfo", errors="replace") as lines:
        name = next((line for line in lines if line.startswith(("model name", "CPU part"))), "")
    return f"{name} {torch.backends.cpu.get_cpu_capability()}"


def circumstances_of(state: TrackedState, *, was_deterministic: bool) -> Circumstances:
    """Returns the circumstances of a resume. Call it in the thread of the training, which may change the models."""
    modules = [found for name, model in state.state.models() for found in model.named_modules(prefix=name)]
    has_cudnn = torch.cuda.is_initialized() and torch.backends.cudnn.enabled
    return Circumstances(
        cudnn_dropouts=tuple(name for name, module in modules if has_cudnn and _has_inner_dropout(module)),
        has_generator=any(hasattr(type(module), "generate") for _, module in modules),
        has_engine=any(name in sys.modules for name in ENGINES),
        was_deterministic=was_deterministic,
    )


def with_suspects(known: Circumstances) -> Circumstances:
    """Adds what the restore and the steps since then have found. Any thread may call it."""
    return known._replace(
        simulators=SUSPECTS.simulators,
        unseeded=SUSPECTS.unseeded,
        has_compiled=has_compiled(),
        has_other_frozen=SUSPECTS.has_other_frozen,
    )


def _has_inner_dropout(module: torch.nn.Module) -> bool:
    return isinstance(module, torch.nn.RNNBase) and bool(module.dropout) and module.num_layers > 1
