"""Takes each name of torchtitan that Seamark reads away in turn, and trains one more step without it.

    titan_without_names.py OUT MODULE

A name is hidden from Seamark alone, as if torchtitan had renamed it. The names are those that a training with
snapshots was seen to read, so the list can't be out of date. ``OUT/names.json`` gets the notes for each.
"""

from __future__ import annotations

import enum
import importlib
import json
import logging
import os
import shutil
import sys
import time
import types
from pathlib import Path

import torch

from seamark._worker.connection.notices import tell_user
from seamark.integrations.torchtitan import enable_auto_resume

ADAPTER = ("seamark.integrations.torchtitan", "seamark._auto.trainers.torchtitan")

read: dict[tuple[type, str], None] = {}
hidden: set[tuple[type, str]] = set()
notes: list[str] = []
updates: list[object] = []


def look_up(thing, name):
    caller = sys._getframe(1).f_globals["__name__"]
    is_of_module = issubclass(type(thing), torch.nn.Module) and hasattr(torch.nn.Module, name)
    is_of_torch = name.startswith("__") or is_of_module or name == "worker_init_fn"
    if caller.startswith(ADAPTER) and not is_of_torch:
        read[type(thing), name] = None
        if (type(thing), name) in hidden:
            raise AttributeError(f"{type(thing).__qualname__} has no {name}")
    return object.__getattribute__(thing, name)


class Notes(logging.Handler):
    def emit(self, record):
        notes.append(record.getMessage())


def train_one_step():
    notes.clear()
    updates.clear()
    tell_user.cache_clear()
    config.training.steps += 1
    trainer.train()
    # The last checkpoint has only the model, so the next training could not load it.
    shutil.rmtree(out / "outputs/checkpoint")
    return {"notes": [*notes], "updates": len(updates)}


out = Path(sys.argv[1]).absolute()
os.chdir(out)
enable_auto_resume()
config = importlib.import_module(sys.argv[2]).with_all_parts()
trainer = config.build()
config.training.steps = 0
logging.getLogger("seamark").addHandler(Notes(logging.WARNING))
trainer.train_step = lambda *given, step=trainer.train_step: updates.append(step(*given))
# Each training would end with a pause of two seconds.
sys.modules["torchtitan.trainer"].time = types.SimpleNamespace(**vars(time) | {"sleep": lambda _: None})

for module in [module for name, module in sys.modules.items() if name.startswith("torchtitan.")]:
    classes = [kind for kind in vars(module).values() if isinstance(kind, type) and kind.__module__ == module.__name__]
    for kind in (*classes, *(vars(kind)["Config"] for kind in classes if "Config" in vars(kind))):
        if kind.__getattribute__ is object.__getattribute__ and not issubclass(kind, enum.Enum):
            kind.__getattribute__ = look_up

results = {"": train_one_step()}
for kind, name in list(read):
    hidden = {(kind, name)}
    results[f"{kind.__qualname__}.{name}"] = train_one_step()
(out / "names.json").write_text(json.dumps(results))
trainer.close()
torch.distributed.destroy_process_group()
