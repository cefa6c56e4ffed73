"""Preloads the job's modules in the fork server, and checks whether workers can still be forked safely."""

from __future__ import annotations

import contextlib
import ctypes
import gc
import importlib
import io
import os
import sys
import time
import weakref
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import compress
from typing import Any, ClassVar

SEAMARK = (
    "seamark.inprocess.wrapper",
    "seamark._worker.calls.unwrapped_loops",
    "seamark.live.live",
    "seamark._tracking.tracked",
)
# torch._dynamo is imported by the first DistributedDataParallel anyway, which takes seconds.
PRELOAD = ("numpy", "torch", "torch.distributed", "torch.nn.parallel", "torch._dynamo", *SEAMARK)
# The job's interpreter needn't have these.
OPTIONAL = SEAMARK

COMPRESSING = ("gzip", "bz2", "lzma", "zipfile", "compression.zstd")

# madvise(2), since Linux 6.1; independent of the system's setting of transparent huge pages.
MADV_COLLAPSE = 25
HUGE_PAGE_BYTES = 2 << 20

# One of these is open in a process that has initialised a GPU runtime (CUDA, ROCm).
GPU_RUNTIME = ("/dev/nvidia-uvm", "/dev/kfd")

THREAD_VARIABLES = ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS")
# The loader, Python, the threading runtimes and torch read these once, when they start. A forked worker has the values
# of its keeper, so a worker that needs other values is started by exec.
READ_AT_START = (
    "LANG", "LC_", "TZ", "LD_", "GLIBC_", "MALLOC_", "PYTHON", "OMP_", "GOMP_", "KMP_", "MKL_", "OPENBLAS_",
    "TORCH_", "TORCHDYNAMO_", "TORCHINDUCTOR_", "PYTORCH_",
)  # fmt: skip
READ_LATER = ("TORCH_NCCL_", "TORCHINDUCTOR_CACHE_DIR")

READERS: dict[str, set[str]] = {}
"""The modules that read an environment variable while they were preloaded, by the variable's name."""


@dataclass
class Preloaded:
    """The imported modules (name, seconds), and why workers can't be forked, if so."""

    modules: list[tuple[str, float]] = field(default_factory=list)
    culprit: str | None = None
    reason: str | None = None


def preload(names: Iterable[str]) -> Preloaded:
    """Import the modules one by one, up to the first that makes a fork unsafe."""
    done = Preloaded()
    # The imports leave one percent of garbage, and looking for it takes a fifth of their time.
    gc.disable()
    for name in names:
        began = time.monotonic()
        try:
            with record_readers():
                importlib.import_module(name)
        except Exception as error:
            if name in OPTIONAL and isinstance(error, ModuleNotFoundError):
                continue
            done.reason = f"importing {name} failed: {type(error).__name__}: {error}"
        else:
            done.modules.append((name, time.monotonic() - began))
            done.reason = why_unsafe_to_fork(f"importing {name}")
        if done.reason:
            done.culprit = name
            break
    done.reason = done.reason or flush_files()
    register_gloo()
    keep_operators_at_exit()
    index_for_patches()
    # A worker's garbage collector does not write to frozen objects, so their memory isn't copied.
    gc.freeze()
    gc.enable()
    use_huge_pages()
    return done


def flush_files() -> str | None:
    """Flush the files that preloaded modules have opened, so that forked workers do not each write the buffers.

    Returns the reason if a file makes forking unsafe, otherwise None. A compressed file open for writing does, because
    every worker would write its trailer on close.
    """
    kinds: list[type] = [io.IOBase.__base__ or io.IOBase]
    for kind in kinds:
        kinds += type.__subclasses__(kind)
    # isinstance() would run the code of lazy modules, and a loop in Python takes three times as long.
    objects = gc.get_objects()
    reason = None
    for file in compress(objects, map(set(map(id, kinds)).__contains__, map(id, map(type, objects)))):
        with contextlib.suppress(Exception):
            file.flush()
            if (module := type(file).__module__) in COMPRESSING and file.writable():
                reason = f"a preloaded module has opened a file with {module}, which workers can't share"
    return reason


def register_gloo() -> None:
    """Register the Gloo backend before the first process group does. Since torch 2.14 this scans package metadata."""
    c10d: Any = sys.modules.get("torch.distributed.distributed_c10d")
    # No part of torch's documented interface: without it, each new worker does this later.
    with contextlib.suppress(Exception):
        c10d.BackendConfig("gloo")


def keep_operators_at_exit() -> None:
    """Disable torch's deregistration of operators at exit, which would delay each worker's exit by 50 ms."""
    # No part of the documented interfaces: without it, workers only end later.
    with contextlib.suppress(Exception):
        for finalizer, entry in list(vars(weakref.finalize)["_registry"].items()):
            if getattr(entry.func, "__module__", None) == "torch.library":
                finalizer.atexit = False


def index_for_patches() -> None:
    """Have the client index the preloaded modules, which each new worker would otherwise do for its first patch."""
    # The job's interpreter needn't have Seamark, or this version of it.
    with contextlib.suppress(KeyError, AttributeError):
        sys.modules["seamark._base.patching"].index_modules()


def use_huge_pages() -> None:
    """Move the memory filled so far into huge pages. A fork copies one page table entry for each, instead of 512.

    With torch loaded, a fork takes 4 ms instead of 15. A kernel before Linux 6.1 refuses, which does no harm.
    """
    madvise = ctypes.CDLL(None).madvise
    madvise.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int)
    with open("/proc/self/maps") as maps:
        mappings = [line.split() for line in maps]
    for addresses, permissions, _, _, _, *name in mappings:
        if permissions == "rw-p" and name in ([], ["[heap]"]):
            begin, end = (int(address, 16) for address in addresses.split("-"))
            begin += -begin % HUGE_PAGE_BYTES
            end -= end % HUGE_PAGE_BYTES
            if begin < end:
                madvise(begin, end - begin, MADV_COLLAPSE)


class _RecordingEnviron(os._Environ[str]):
    readers: ClassVar[dict[str, set[str]]]
    listed: ClassVar[list[str]] = []

    def __iter__(self) -> Iterator[str]:
        self.listed[:] = super().__iter__()
        return iter(list(self.listed))

    def __getitem__(self, name: str) -> str:
        # Code that lists the variables and gets each in turn copies the environment, which doesn't count as reading.
        if self.listed[:1] == [name]:
            del self.listed[0]
        else:
            self.listed.clear()
            frame = sys._getframe(1)
            while frame.f_code.co_name != "<module>" and frame.f_back is not None:
                frame = frame.f_back
            self.readers.setdefault(name, set()).add(frame.f_globals.get("__name__", ""))
        return super().__getitem__(name)


@contextlib.contextmanager
def record_readers(readers: dict[str, set[str]] | None = None) -> Iterator[None]:
    """Record which modules read which environment variables, by default in ``READERS``."""
    _RecordingEnviron.readers = READERS if readers is None else readers
    kind = type(os.environ)
    os.environ.__class__ = _RecordingEnviron
    try:
        yield
    finally:
        os.environ.__class__ = kind


def has_gpu() -> bool:
    """Whether this host has a GPU that its processes can use."""
    return any(map(os.path.exists, GPU_RUNTIME))


def has_opened_gpu() -> bool:
    for fd in os.listdir("/proc/self/fd"):
        with contextlib.suppress(FileNotFoundError):
            if os.readlink(f"/proc/self/fd/{fd}").startswith(GPU_RUNTIME):
                return True
    return False


def why_unsafe_to_fork(cause: str) -> str | None:
    threads = len(os.listdir("/proc/self/task"))
    if threads > 1:
        return f"{cause} left {threads} threads running, and a forked process has only one of them"
    return f"{cause} initialised the GPU, which a forked process can't use" if has_opened_gpu() else None


def why_environment_needs_exec(env: Mapping[str, str], keeper_env: Mapping[str, str]) -> str | None:
    """Return why a worker needs exec, if a variable read at startup differs from the fork server's; else None."""
    for name in sorted(env.keys() | keeper_env.keys()):
        early = name.startswith(READ_AT_START) and not name.startswith(READ_LATER)
        if early and name not in THREAD_VARIABLES and env.get(name) != keeper_env.get(name):
            return f"{name} is read when a program starts, and the fork server was started with another value"
    return None
