"""Frameworks keep no state of a destroyed process group."""

from __future__ import annotations

import sys
from types import ModuleType

import pytest
import torch.distributed as dist

from seamark._worker.calls.frameworks import forget_process_group, who_made_a_group


def test_the_shared_state_of_accelerate_is_reset_with_the_process_group(monkeypatch: pytest.MonkeyPatch) -> None:
    accelerate = pytest.importorskip("accelerate")
    for name in ("RANK", "LOCAL_RANK", "WORLD_SIZE"):
        monkeypatch.delenv(name, raising=False)
    before = accelerate.Accelerator(cpu=True, gradient_accumulation_steps=2)
    assert "TrainingArguments" in who_made_a_group()
    singletons = accelerate.state.AcceleratorState, accelerate.state.PartialState, accelerate.state.GradientState
    assert all(singleton._shared_state for singleton in singletons)
    forget_process_group()
    assert not any(singleton._shared_state for singleton in singletons)
    assert accelerate.Accelerator(cpu=True).state is not before.state


def test_accelerate_is_not_imported_for_a_script_that_does_not_use_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, "accelerate.state", raising=False)
    forget_process_group()
    assert who_made_a_group() == ""
    assert "accelerate.state" not in sys.modules


def test_deepspeed_forgets_its_groups_and_nothing_else(monkeypatch: pytest.MonkeyPatch) -> None:
    """The variables are those of DeepSpeed 0.20. ``test_deepspeed.py`` runs the real one, where it is installed."""
    group = dist.ProcessGroup(dist.HashStore(), 0, 1)
    before_and_after = {
        ("comm.comm", "cdb"): (object(), None),
        ("utils.groups", "_WORLD_GROUP"): (group, None),
        ("utils.groups", "_EXPERT_PARALLEL_GROUP"): ({"ep_size_2": group}, {}),
        ("utils.groups", "expert_tensor_parallel_world_size"): (2, 1),
        ("utils.groups", "_DEVICE_MESH_SPLIT_UNSUPPORTED"): ("a text", "a text"),
        ("runtime.domino.async_linear", "TP_group"): (group, None),
        ("runtime.tensor_parallel.init_utils", "_TP_MODEL_INIT_ARGS"): ({"tp_group": group}, None),
    }
    modules = {name: ModuleType(name) for name, _ in before_and_after}
    monkeypatch.setitem(sys.modules, "deepspeed", ModuleType("deepspeed"))
    for (module, name), (before, _) in before_and_after.items():
        monkeypatch.setitem(sys.modules, f"deepspeed.{module}", modules[module])
        setattr(modules[module], name, before)
    forget_process_group()
    for (module, name), (_, after) in before_and_after.items():
        assert getattr(modules[module], name) == after, name
