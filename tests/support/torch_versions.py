"""For tests of what the oldest supported torch can't do, also without Seamark."""

from __future__ import annotations

from collections.abc import Iterable

import pytest
import torch

HAS_FSDP2_ON_CPUS = hasattr(torch.cpu.Stream, "record_event")
NAMES_GLOO_COLLECTIVES = hasattr(torch._C._distributed_c10d, "_dump_fr_trace_json")
needs_fsdp2_on_cpus = pytest.mark.skipif(not HAS_FSDP2_ON_CPUS, reason="this torch lacks FSDP2 on the CPU")
needs_init_sync = pytest.mark.skipif(torch.__version__ < (2, 7), reason="DDP lacks init_sync in this torch")


def with_skips(names: Iterable[str]) -> list[object]:
    """These names as parameters of a test. Those with "fsdp" in them need FSDP2."""
    return [pytest.param(name, marks=needs_fsdp2_on_cpus if "fsdp" in name else ()) for name in names]
