"""Trains briefly, and reports how the functions named in targets.json look, and which attributes hold Seamark's code.

Usage: report_patches.py TESTS DIRECTORY. With the file ``fail`` in the directory, the first attempt dies in its loop.
"""

import contextlib
import functools
import inspect
import json
import os
import pickle
import re
import signal
import sys
from pathlib import Path
from types import FunctionType, MethodType, ModuleType, WrapperDescriptorType

import cloudpickle
import dill
import torch
import torch.distributed as dist

sys.path.append(sys.argv[1])
from support.patch_targets import places_of

HOME = Path(sys.argv[2])


def is_seamarks(value, depth=3):
    """Whether a value is Seamark's code, or a wrapper around it."""
    kind, inner = type(value), []
    if kind is FunctionType:
        module = value.__globals__.get("__name__")
        inner = [vars(value).get("__wrapped__")]
    else:
        module = value.__module__ if issubclass(kind, type) else kind.__module__
        if issubclass(kind, functools.partial | staticmethod | classmethod | property | MethodType):
            inner = [getattr(value, name, None) for name in ("func", "__func__", "fget")]
    return str(module).startswith("seamark") or (depth > 0 and any(is_seamarks(each, depth - 1) for each in inner))


def holders():
    """Yields the name of each other library's module and class, with the object."""
    for name, module in list(sys.modules.items()):
        if issubclass(type(module), ModuleType) and not name.startswith(
            ("seamark", "support", "__main__", "__mp_main__")
        ):
            yield name, module
            for key, value in list(vars(module).items()):
                if issubclass(type(value), type) and not is_seamarks(value):
                    yield f"{name}.{key}", value


def layers(value):
    """Yields a value, and what another library's wrappers have inside, such as those of pathlib2 around ``os``."""
    yield value
    if type(value) is staticmethod or (type(value) is FunctionType and not is_seamarks(value, depth=0)):
        yield from layers(value.__wrapped__)


def unlisted(places):
    """The attributes that hold Seamark's code, and are not one of ``places``, or an alias or a wrapper of one."""
    listed = {id(vars(owner).get(name)) for owner, name in places}
    # A module with instrumented loops has their hooks as a global.
    listed |= {id(vars(holder).get("__seamark__")) for _, holder in holders()}
    found = ((f"{label}.{key}", value) for label, holder in holders() for key, value in list(vars(holder).items()))
    return sorted(name for name, value in found if is_seamarks(value) and listed.isdisjoint(map(id, layers(value))))


def attempt(function, *arguments):
    with contextlib.suppress(TypeError, ValueError, RuntimeError, AttributeError, pickle.PicklingError):
        return function(*arguments)


def looks_of(owner, name):
    function = getattr(owner, name)
    holder = type("Holder", (), {"function": function})()
    return {
        "is_patched": is_seamarks(vars(owner).get(name)),
        "name": getattr(function, "__name__", None),
        "doc": re.sub(r"0x\w+", "", function.__doc__ or ""),
        "signature": attempt(lambda: [(p.name, p.kind) for p in inspect.signature(function).parameters.values()]),
        # A special method of a compiled class binds too, but raises an error for an object of another class.
        "binds": type(function) is WrapperDescriptorType or getattr(holder.function, "__self__", None) is holder,
        "pickles": {module.__name__: attempt(module.dumps, function) for module in (pickle, dill, cloudpickle)},
    }


def report():
    places = {
        f"{name.rpartition('.')[0]}.{attribute}": (owner, attribute)
        for name in TARGETS
        for owner, attribute in places_of(name)
    }
    looks = {name: looks_of(*place) for name, place in places.items()}
    listed = [*places.values(), *(place for name in OTHERS for place in places_of(name))]
    (HOME / "report").write_bytes(pickle.dumps({"looks": looks, "unlisted": unlisted(listed)}))


def fail_once():
    # A file hook would hide this removal from the next attempt.
    if os.system(f"rm {HOME}/fail 2>/dev/null") == 0:
        os.kill(os.getpid(), signal.SIGKILL)


TARGETS, OTHERS = json.loads((HOME / "targets.json").read_text())
list(map(places_of, TARGETS))
dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(3, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for step, batch in enumerate(torch.utils.data.DataLoader(torch.ones(20, 3))):
    model(batch).sum().backward()
    optimizer.step()
    if step == 15:
        fail_once()
        report()
dist.destroy_process_group()
