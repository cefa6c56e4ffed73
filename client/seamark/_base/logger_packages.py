"""Recognizes the classes and the processes of loggers, such as W&B. They are outside of the script's state.

The fork server shares this module.
"""

from __future__ import annotations

import os
import re
from collections.abc import Sequence

LOGGERS = (
    "aim", "clearml", "comet_ml", "dvclive", "mlflow", "neptune", "neptune_scale", "swanlab", "tensorboard",
    "tensorboardX", "torch.utils.tensorboard", "trackio", "wandb",
)  # fmt: skip
DATA_TYPES = (
    "aim.sdk.objects", "mlflow.entities", "neptune.types", "swanlab.data.modules", "trackio.table", "wandb.data_types",
    "wandb.sdk.data_types",
)  # fmt: skip
"""The modules of values that a script fills itself before it logs them, such as ``wandb.Table``."""


def is_logger_class(kind: type) -> bool:
    """Whether a class belongs to a logger's runs, clients, writers or settings."""
    module = str(kind.__module__)
    return _is_within(module, LOGGERS) and not _is_within(module, DATA_TYPES)


def is_logger_command(command: Sequence[str]) -> bool:
    """Whether a command line is that of a logger's process, such as ``wandb-core`` or ``python -m wandb service``."""
    program = os.path.basename(command[0]) if command else ""
    if not program.startswith("python"):
        return re.split(r"[- ]", program)[0] in LOGGERS
    words = [word for word in command[1:] if word == "-m" or not word.startswith("-")]
    return len(words) > 1 and words[0] == "-m" and _is_within(words[1], LOGGERS)


def _is_within(module: str, packages: Sequence[str]) -> bool:
    return any(module == package or module.startswith(f"{package}.") for package in packages)
