"""Applies the thread counts and environment variables that a script sets before its first ``import torch``.

In a forked worker, the fork server has already loaded torch, which has read its environment variables. Variables that
torch reads lazily need no handling, and many others can be reapplied. The rest cause a warning in the rank's log.
"""

from __future__ import annotations

import ctypes
import importlib.abc
import importlib.machinery
import importlib.util
import os
import sys
import warnings
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from types import ModuleType
from typing import Any, Literal, NamedTuple

from ..shared import after_import, init_again
from .preload import READ_LATER, READERS, THREAD_VARIABLES

TORCH_THREADS = ("MKL_NUM_THREADS", "OMP_NUM_THREADS")
"""Environment variables that set torch's thread count, in order of precedence."""
SETTINGS_CLASS = "ConfigModule"
"""Name of the base class of torch's config modules."""

# These tables were made by recording each getenv(3) and each access to ``os.environ`` while torch 2.14 was imported and
# used. Variables that are in none of them were not read by then.
Part = Literal["threads", "logs", "debug level", "jit", "allocator"]
"""A torch subsystem whose environment variables can be reapplied after import."""
APPLIED_AGAIN: dict[str, Part] = {
    **dict.fromkeys(THREAD_VARIABLES, "threads"),
    **dict.fromkeys(("TORCH_LOGS", "TORCH_LOGS_FORMAT", "TORCH_LOGS_OUT", "TORCH_LOGS_TRACE_ID_FILTER"), "logs"),
    **dict.fromkeys(("TORCH_TRACE", "TORCH_DTRACE", "TORCH_COMPILE_DEBUG"), "logs"),
    "TORCH_DISTRIBUTED_DEBUG": "debug level",
    "PYTORCH_JIT": "jit",
    "PYTORCH_ALLOC_CONF": "allocator",
    "PYTORCH_CUDA_ALLOC_CONF": "allocator",
}
# Read by libraries in C and C++ when they are loaded: numpy's OpenBLAS, OpenMP, MKL, oneDNN, torch's own.
READ_BY_LIBRARIES = (
    "OPENBLAS_", "NPY_", "OMP_", "GOMP_",
    "MKL_DOMAIN_NUM_THREADS", "MKL_DYNAMIC", "MKL_FAST_MEMORY_LIMIT", "MKL_DISABLE_FAST_MM", "MKL_NUM_STRIPES",
    "DNNL_DEFAULT_FPMATH_MODE", "ONEDNN_DEFAULT_FPMATH_MODE", "KINETO_USE_DAEMON", "PYTORCH_API_USAGE_STDERR",
    "TORCH_ALLOW_TF32_CUBLAS_OVERRIDE", "TORCH_BLAS_PREFER_", "TORCH_CPP_LOG_LEVEL", "TORCH_CUSTOM_TERMINATE",
    "TORCH_LINALG_PREFER_", "TORCH_SHOW_CPP_STACKTRACES", "TORCH_SYMMMEM",
)  # fmt: skip


class Changes(NamedTuple):
    """The names of the environment variables that a script has changed, grouped by how they can be applied."""

    parts: dict[Part, list[str]]
    settings: dict[str, list[str]]
    """Maps each config module that must be re-evaluated to the changed variables that it reads."""
    no_effect: list[str]


def sort_changes(
    changed: Mapping[str, str], readers: Mapping[str, Collection[str]], settings: Collection[str]
) -> Changes:
    """Classify changed environment variables by how they can be applied, based on the modules that read them.

    Args:
        changed: the new values; empty for a variable that was removed.
        readers: the modules that have read a variable while they were imported (``preload.READERS``).
        settings: torch's config modules, which can be re-evaluated.
    """
    found = Changes({}, {}, [])
    for name, value in sorted(changed.items()):
        # HOME, TMPDIR and the like are read by many modules, and mostly read again when they are needed.
        read_by = set(readers.get(name, ())) if "_" in name and not name.startswith("PYTHON") else set()
        for module in read_by.intersection(settings):
            found.settings.setdefault(module, []).append(name)
        part = APPLIED_AGAIN.get(name)
        if part is not None:
            found.parts.setdefault(part, []).append(name)
        elif not name.startswith(READ_LATER) and (name.startswith(READ_BY_LIBRARIES) or read_by.difference(settings)):
            found.no_effect.append(name)
        if part == "allocator" and "backend:" in value:
            found.no_effect.append(name)
    return found


def no_effect_warning(variables: Collection[str]) -> str:
    names = sorted(set(variables))
    have, them = ("have", "them") if len(names) > 1 else ("has", "it")
    return (
        f"seamark: {', '.join(names)} {have} no effect: torch was loaded before the script set {them}; "
        f"set {them} outside the script, or start the job with --preload none"
    )


def hide_torch() -> None:
    """Hide the preloaded torch until the script imports it, and apply the script's environment variables then."""
    tempfile: Any = sys.modules.get("tempfile")
    if tempfile is not None:
        # It was derived from the keeper's TMPDIR.
        tempfile.tempdir = None
    if "torch" in sys.modules:
        hidden = {name: module for name, module in sys.modules.items() if name.partition(".")[0] == "torch"}
        for name in hidden:
            del sys.modules[name]
        sys.meta_path.insert(0, _HiddenTorch(hidden, dict(os.environ)))


def rehearse_import() -> None:
    """Hide and re-import torch in advance, so that its copy-on-write page faults do not delay a restart.

    The first write to a page of memory that is shared with the fork server copies the page. With some thousand modules,
    this took 5 to 10 ms of each restart.
    """
    if "torch" in sys.modules:
        hide_torch()
        importlib.import_module("torch")


class _HiddenTorch(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    """Brings torch back at its first import, and then removes itself from ``sys.meta_path``."""

    def __init__(self, hidden: dict[str, ModuleType], environ: Mapping[str, str]) -> None:
        self._hidden = hidden
        self._environ = environ
        self._spec = hidden["torch"].__spec__

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> importlib.machinery.ModuleSpec | None:
        if fullname != "torch":
            return None
        # A script that only looks for torch gets the same answer as in a fresh interpreter.
        torch = self._hidden["torch"]
        return importlib.util.spec_from_file_location(
            "torch", torch.__file__, loader=self, submodule_search_locations=list(torch.__path__)
        )

    def create_module(self, spec: importlib.machinery.ModuleSpec) -> ModuleType:
        return self._hidden["torch"]

    def exec_module(self, module: ModuleType) -> None:
        module.__spec__ = self._spec
        if self not in sys.meta_path:
            return
        sys.meta_path.remove(self)
        sys.modules.update(self._hidden)
        now = dict(os.environ)
        changed = {
            name: now.get(name, "") for name in {*self._environ, *now} if now.get(name) != self._environ.get(name)
        }
        if changed:
            apply_changes(module, changed)


def apply_changes(torch: Any, changed: Mapping[str, str]) -> None:
    """Reapply changed environment variables that torch has already read, and warn about any that have no effect."""
    settings = {
        name: module
        for name, module in sys.modules.items()
        if any(base.__name__ == SETTINGS_CLASS for base in type(module).__mro__)
    }
    found = sort_changes(changed, READERS, settings)
    no_effect = list(found.no_effect)
    steps: list[tuple[Callable[[], object], list[str]]] = [
        *((partial(evaluate_again, settings[module]), names) for module, names in found.settings.items()),
        *((partial(APPLY[part], torch), names) for part, names in found.parts.items()),
    ]
    for step, names in steps:
        try:
            step()
        except Exception:  # another version of torch has other parts, or torch refuses the value
            no_effect += names
    if no_effect:
        print(no_effect_warning(no_effect), file=sys.stderr, flush=True)


def evaluate_again(module: Any) -> None:
    """Re-execute a torch config module and copy the settings whose values have changed into the loaded module."""
    twin: Any = ModuleType(module.__name__)
    twin.__file__, twin.__package__ = module.__file__, module.__name__.rpartition(".")[0]
    sys.modules[module.__name__] = twin
    try:
        with open(module.__file__, "rb") as file:
            exec(compile(file.read(), module.__file__, "exec", dont_inherit=True), twin.__dict__)
    finally:
        sys.modules[module.__name__] = module
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # deprecated settings warn when they are read
        for name, entry in twin._config.items():
            if name not in module._config or getattr(twin, name) != getattr(module, name):
                module._config[name] = entry


def _apply_threads(torch: Any) -> None:
    count = threads_asked_for(os.environ)
    if count:
        torch.set_num_threads(count)
    blas = threads_asked_for(os.environ, "OPENBLAS_NUM_THREADS") or count
    if blas and "numpy" in sys.modules:
        set_openblas_threads(blas)


def _configure_allocator(torch: Any) -> None:
    # As in torch, the older variable wins, even if it is empty.
    text = os.environ.get("PYTORCH_CUDA_ALLOC_CONF", os.environ.get("PYTORCH_ALLOC_CONF", ""))
    for name in ("_accelerator_setAllocatorSettings", "_cuda_cudaCachingAllocator_set_allocator_settings"):
        if hasattr(torch._C, name):
            getattr(torch._C, name)(text)
            return


APPLY: dict[Part, Callable[[Any], object]] = {
    "threads": _apply_threads,
    "logs": lambda torch: torch._logging._internal._init_logs(),
    "debug level": lambda torch: torch.distributed.set_debug_level_from_env(),
    "jit": lambda torch: setattr(torch.jit._state._enabled, "enabled", torch.jit._state.EnabledProxy().enabled),
    "allocator": _configure_allocator,
}


def use_threads(count: int) -> None:
    """Make torch and numpy compute with `count` threads, whether the worker is forked or started by exec.

    They read the number when they are loaded; in the fork server that number is 1. The number decides the order of
    summation, and so the last bits of the results.
    """
    if "torch" in sys.modules:
        sys.modules["torch"].set_num_threads(count)
    else:
        after_import.AfterImport("torch", partial(_prepare_torch, count, threads_asked_for(os.environ))).install()
    blas_count = threads_asked_for(os.environ, "OPENBLAS_NUM_THREADS") or count
    if "numpy" in sys.modules and blas_count > 1:
        set_openblas_threads(blas_count)


def threads_asked_for(environ: Mapping[str, str], *names: str) -> int:
    """Return the first valid thread count in these environment variables (default: `TORCH_THREADS`), or 0."""
    for name in names or TORCH_THREADS:
        # OpenMP's may be a list, with the outermost level first.
        number = environ.get(name, "").partition(",")[0].strip()
        if number.isdecimal() and int(number) > 0:
            return int(number)
    return 0


def _prepare_torch(count: int, asked_before: int) -> None:
    """Sets up a torch that the script has just imported. A thread count that the script has set takes precedence."""
    init_again.give_each_group_new_keys()
    asked = threads_asked_for(os.environ)
    sys.modules["torch"].set_num_threads(asked if asked and asked != asked_before else count)


def set_openblas_threads(count: int) -> None:
    """Set the number of threads of an OpenBLAS that is loaded already."""
    count = min(count, len(os.sched_getaffinity(0)))
    with open("/proc/self/maps") as maps:
        paths = {line.split(maxsplit=5)[5].rstrip("\n") for line in maps if "openblas" in line}
    for library in map(ctypes.CDLL, paths):
        for name in ("openblas_set_num_threads", "openblas_set_num_threads64_"):
            for symbol in (name, f"scipy_{name}"):
                if hasattr(library, symbol):
                    getattr(library, symbol)(count)
