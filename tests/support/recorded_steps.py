"""A compiled training loop in the test's process, with and without the recording for the check of a resume."""

from __future__ import annotations

import contextlib
from unittest import mock

import torch
from torch._dynamo.utils import counters

import seamark
from seamark._engine.resume_check.recorder import Recorder
from seamark._storage import traces
from seamark._worker.host.host_memory import HostMemory
from support.one_rank import end_job


def added_compilations(device: str, compiled: str, memory: HostMemory) -> int:
    """Returns how many more frames the compiler looks at if steps are recorded."""
    # The first run fills Python's caches, such as that of typing, whose frames the compiler would count too.
    _, plain = (_compilations(device, compiled, memory) for _ in range(2))
    return _compilations(device, compiled, memory, is_recorded=True) - plain


def _compilations(device: str, compiled: str, memory: HostMemory, *, is_recorded: bool = False) -> int:
    """Returns how many frames the compiler has looked at. Recorded steps and others take turns."""
    torch._dynamo.reset()
    counters.clear()
    model = torch.nn.Linear(4, 1, device=device)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    forward = torch.compile(model, backend="aot_eager") if compiled == "model" else model

    def step(inputs):
        forward(inputs).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()

    step = torch.compile(step, backend="aot_eager") if compiled == "step" else step
    with contextlib.nullcontext() if is_recorded else mock.patch.object(Recorder, "begin"):
        for _ in seamark.track(None, model=model, optimizer=optimizer, max_overhead=1e-9).steps(120):
            step(torch.randn(8, 4, device=device))
    if is_recorded:
        records = traces.RankTrace.decode(traces.traces_in(memory.within("0"), traces.OWN)[0]).records
        assert 16 <= len(records) < 100
        assert all(len(record.losses) == 1 for record in records)
    end_job()
    return counters["frames"]["total"]
