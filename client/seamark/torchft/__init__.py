"""Runs torchft training loops on Seamark's replica groups. Import ``seamark.torchft`` instead of ``torchft``.

    from seamark.torchft import DistributedDataParallel, Manager, Optimizer, ProcessGroupGloo
    from seamark.torchft.local_sgd import DiLoCo

The names and their modules are those of torchft 0.2.0, which is not needed. Each part is loaded when it is first used.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from seamark.torchft import checkpointing as checkpointing
    from seamark.torchft import data as data
    from seamark.torchft import ddp as ddp
    from seamark.torchft import local_sgd as local_sgd
    from seamark.torchft import manager as manager
    from seamark.torchft import optim as optim
    from seamark.torchft import process_group as process_group
    from seamark.torchft.data import DistributedSampler as DistributedSampler
    from seamark.torchft.ddp import DistributedDataParallel as DistributedDataParallel
    from seamark.torchft.diloco import DiLoCo as DiLoCo
    from seamark.torchft.local_sgd import LocalSGD as LocalSGD
    from seamark.torchft.manager import Manager as Manager
    from seamark.torchft.manager import WorldSizeMode as WorldSizeMode
    from seamark.torchft.optim import Optimizer as Optimizer
    from seamark.torchft.process_group import ProcessGroupBabyGloo as ProcessGroupBabyGloo
    from seamark.torchft.process_group import ProcessGroupBabyNCCL as ProcessGroupBabyNCCL
    from seamark.torchft.process_group import ProcessGroupBabyXCCL as ProcessGroupBabyXCCL
    from seamark.torchft.process_group import ProcessGroupGloo as ProcessGroupGloo
    from seamark.torchft.process_group import ProcessGroupNCCL as ProcessGroupNCCL
    from seamark.torchft.process_group import ProcessGroupXCCL as ProcessGroupXCCL

_HOMES = {
    "DiLoCo": "diloco",
    "DistributedDataParallel": "ddp",
    "DistributedSampler": "data",
    "LocalSGD": "local_sgd",
    "Manager": "manager",
    "Optimizer": "optim",
    "ProcessGroupBabyGloo": "process_group",
    "ProcessGroupBabyNCCL": "process_group",
    "ProcessGroupBabyXCCL": "process_group",
    "ProcessGroupGloo": "process_group",
    "ProcessGroupNCCL": "process_group",
    "ProcessGroupXCCL": "process_group",
    "WorldSizeMode": "manager",
}
_MODULES = ("checkpointing", "data", "ddp", "local_sgd", "manager", "optim", "process_group")
__all__ = [*_HOMES, *_MODULES]


def __getattr__(name: str) -> Any:
    if name in _MODULES:
        return importlib.import_module(f"seamark.torchft.{name}")
    if name not in _HOMES:
        raise AttributeError(f"module 'seamark.torchft' has no attribute {name!r}")
    return getattr(importlib.import_module(f"seamark.torchft.{_HOMES[name]}"), name)


def __dir__() -> list[str]:
    return sorted(__all__)
