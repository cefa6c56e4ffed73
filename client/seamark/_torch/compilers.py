"""Observes Inductor and Triton: when they compile, where their caches are, and what their results depend on.

This module imports neither torch nor Triton before the script does.
"""

from __future__ import annotations

import contextlib
import importlib.metadata
import os
import platform
import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Literal

from seamark._base.after_import import AfterImport
from seamark._base.patching import before_call

Compiler = Literal["inductor", "triton"]

VARIABLES: dict[Compiler, str] = {"inductor": "TORCHINDUCTOR_CACHE_DIR", "triton": "TRITON_CACHE_DIR"}
OF_THE_CPU = re.compile(r"^(?:vendor_id|cpu family|model|flags|Features|CPU implementer|CPU part|cpu|isa)\s*:.*", re.M)
"""The lines of /proc/cpuinfo that decide what ``-march=native`` means."""
COMPILER_TIMEOUT = 10.0


def watch_compilers(on_use: Callable[[Compiler], object]) -> None:
    """Calls ``on_use`` before a compiler looks into its cache, and when ``torch.compile`` has finished a frame."""

    def watch_dynamo() -> None:
        # A registered callback would be dropped by torch.compiler.reset().
        handler = sys.modules["torch._dynamo.callback"].CompilationCallbackHandler
        before_call(handler, "run_start_callbacks", lambda *_, **__: on_use("inductor"))
        before_call(handler, "run_end_callbacks", lambda *_, **__: on_use("inductor"))

    def watch_triton() -> None:
        manager = sys.modules["triton.runtime.cache"].FileCacheManager
        before_call(manager, "__init__", lambda *_, **__: on_use("triton"))

    def watch(module: str, install: Callable[[], None]) -> None:
        def install_if_known() -> None:
            # A version without these names compiles as it does without Seamark.
            with contextlib.suppress(AttributeError):
                install()

        # The module may be preloaded while torch is still hidden.
        AfterImport("torch", AfterImport(module, install_if_known).install).install()

    watch("torch._dynamo.callback", watch_dynamo)
    watch("triton.runtime.cache", watch_triton)


def named_caches() -> dict[Compiler, str]:
    """Returns the real paths of the caches that variables name. Importing Dynamo sets the variable of Inductor."""
    return {compiler: os.path.realpath(path) for compiler, name in VARIABLES.items() if (path := os.environ.get(name))}


def caches_in_use(compiler: Compiler) -> dict[Compiler, str]:
    """Returns the real paths of the caches that ``compiler`` is about to use."""
    found = named_caches()
    if compiler == "inductor":
        from torch._inductor.runtime.runtime_utils import cache_dir

        found["inductor"] = os.path.realpath(cache_dir())
    elif knobs := sys.modules.get("triton.knobs"):
        found["triton"] = os.path.realpath(knobs.cache.dir)
    elif "triton" not in found:
        found["triton"] = os.path.realpath(sys.modules["triton.runtime.cache"].default_cache_dir())
    # Inductor points Triton at a folder of its own cache, and that folder travels with the rest.
    if "inductor" in found and os.path.dirname(found.get("triton", "")) == f"{found['inductor']}/triton":
        del found["triton"]
    return found if compiler == "inductor" else {name: path for name, path in found.items() if name == compiler}


def has_compiled() -> bool:
    """Returns whether ``torch.compile`` has traced any code in this process."""
    return bool(getattr(sys.modules.get("torch._dynamo.convert_frame"), "FRAME_COUNTER", 0))


def seconds_of_compiling() -> float:
    """Returns how long ``torch.compile`` has taken in this process, or 0 if it has not used Inductor."""
    times: dict[str, float] = getattr(sys.modules.get("torch._dynamo.utils"), "calculate_time_spent", dict)()
    return float(times.get("total_wall_time", 0.0)) if times.get("inductor_compile") else 0.0


def describe_platform() -> list[str]:
    """Returns the versions and the hardware for which this process compiles. It does not initialize a GPU.

    Inductor builds C++ kernels for the very CPU of the machine, and its own keys name neither that nor the compiler.
    """
    torch = sys.modules["torch"]
    found = [str(torch.__version__), str(torch.version.git_version), str(sys.implementation.cache_tag) + sys.abiflags]
    found += [platform.machine(), *platform.libc_ver()]
    with contextlib.suppress(importlib.metadata.PackageNotFoundError):
        found.append(importlib.metadata.version("triton"))
    with contextlib.suppress(OSError, subprocess.SubprocessError):
        command = [os.environ.get("CXX", "g++"), "--version"]
        done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, timeout=COMPILER_TIMEOUT)
        found.append(os.fsdecode(done.stdout.partition(b"\n")[0]))
    with contextlib.suppress(OSError):
        found += sorted(set(OF_THE_CPU.findall(Path("/proc/cpuinfo").read_text())))
    with contextlib.suppress(OSError):
        gpus = Path("/proc/driver/nvidia/gpus").glob("*/information")
        found += sorted({file.read_text().partition("\n")[0] for file in gpus})
    return found
