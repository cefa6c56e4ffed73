"""Clears frameworks' cached process group state, and names the framework calls that create a group too early."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import Any

from seamark._torch.distributed import forget_save_plans

_ACCELERATE = "accelerate.state"
_SINGLETONS = ("AcceleratorState", "GradientState", "PartialState")
"""Accelerate's singletons, which keep the first ``Accelerator``'s device, rank and gradient accumulation settings."""

_DEEPSPEED_GROUPS = "deepspeed.utils.groups"
_DEEPSPEED: dict[str, dict[str, object]] = {
    "deepspeed.comm.comm": {"cdb": None, "ccl_backend": None},
    _DEEPSPEED_GROUPS: {
        "mpu": None,
        "mesh_device": None,
        "expert_tensor_parallel_world_size": 1,
        "_MPU_TENSOR_MODEL_PARALLEL_WORLD_SIZE": None,
        "_MPU_TENSOR_MODEL_PARALLEL_RANK": None,
    },
}
"""Initial values, by module, of DeepSpeed's globals that depend on process groups but are not groups themselves."""

Settings = dict[str, dict[str, Any]]
"""The attributes of each Accelerate singleton, by class name."""


def forget_process_group() -> None:
    """Clear what frameworks remember of the process groups, because the next iteration creates new ones."""
    set_accelerate_settings({})
    _reset_deepspeed()
    forget_save_plans()


def _reset_deepspeed() -> None:
    """Clears the process groups that DeepSpeed caches in module globals.

    They are found by scanning its modules, because each release adds more.
    """
    if "deepspeed" not in sys.modules:
        return
    group_class = sys.modules["torch.distributed"].ProcessGroup
    for module_name, module in list(sys.modules.items()):
        if not module_name.startswith("deepspeed.") or module is None:
            continue
        variables = vars(module)
        for name, value in list(variables.items()):
            if group_class in type(value).__mro__:
                variables[name] = None
            elif module_name == _DEEPSPEED_GROUPS and "_GROUP" in name and isinstance(value, dict):
                value.clear()
            elif name == "_TP_MODEL_INIT_ARGS" and value and value.get("tp_group") is not None:
                variables[name] = None
        variables.update(_DEEPSPEED.get(module_name, {}))


def accelerate_settings() -> Settings:
    """Returns a copy of the state of Accelerate's singletons; empty if Accelerate is not imported."""
    return {name: dict(shared) for name, shared in _shared_states()}


def set_accelerate_settings(settings: Settings) -> None:
    """Replaces the state of Accelerate's singletons with ``settings``."""
    for name, shared in _shared_states():
        shared.clear()
        shared.update(settings.get(name, {}))


def _shared_states() -> Iterator[tuple[str, dict[str, Any]]]:
    module = sys.modules.get(_ACCELERATE)
    for name in _SINGLETONS:
        shared = getattr(getattr(module, name, None), "_shared_state", None)
        if isinstance(shared, dict):
            yield name, shared


def who_made_a_group() -> str:
    """A hint about framework calls that create a process group; empty if no such framework is loaded."""
    if _ACCELERATE not in sys.modules:
        return ""
    return " (Accelerator() and PartialState() of Accelerate make one, and so does TrainingArguments() of transformers)"
