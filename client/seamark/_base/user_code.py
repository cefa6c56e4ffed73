"""Tells the user's own code from that of Python, Seamark and installed packages."""

from __future__ import annotations

import fnmatch
import functools
import os
import sys
import traceback
from collections.abc import Callable, Iterator
from types import CodeType, FunctionType

from seamark._base.job_settings import IGNORED_FILES, OWN_PACKAGES
from seamark._base.source_files import STANDARD_LIBRARY

SEAMARK = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
_DAEMONS_IN_CHECKOUT = os.path.join(os.path.dirname(os.path.dirname(SEAMARK)), "daemons", "seamarkd", "")
NOT_THE_USERS = (STANDARD_LIBRARY, SEAMARK + os.sep, SEAMARK + "d" + os.sep, _DAEMONS_IN_CHECKOUT, "<")
LIBRARIES_IN_CHECKOUTS = ("megatron/core/*/*", "deepspeed/runtime/*")
"""Path patterns treated as library code although they are not installed.

Megatron-LM runs from a checkout, and DeepSpeed often does. Following the loops in their optimizers would take minutes.
"""


FRAMEWORKS = (
    "accelerate", "datasets", "deepspeed", "lightning", "lightning_fabric", "pytorch_lightning", "torchtitan",
    "transformers", "trl",
)  # fmt: skip
"""The objects of these packages are restored by the integration for each, or belong to their process."""

HOOKED_FILES: set[str] = set()
"""The source files whose code was instrumented with hooks."""
TRAINING_PACKAGES: set[str] = set()
"""The installed packages whose loop trains, or is running and still may. Call ``kinds.sort_again`` after a change."""
PACKAGES_WITH_TRAINER: set[str] = set()
"""The installed packages that have called a framework's trainer with their own model or callbacks."""


@functools.cache
def is_users_file(path: str) -> bool:
    """Whether a source file counts as user code, taking ``OWN_PACKAGES`` and ``IGNORED_FILES`` into account."""
    if _is_ignored(path):
        return False
    _, is_installed, module = path.rpartition("-packages/")
    if is_installed:
        own = (package.replace(".", "/") for package in OWN_PACKAGES.read())
        return any(module.startswith((f"{package}/", f"{package}.py")) for package in own)
    return bool(path) and not path.startswith(NOT_THE_USERS)


@functools.cache
def package_of(path: str) -> str:
    """The top-level name of the installed package that has a file; empty for other files, and for ignored ones."""
    _, is_installed, module = path.rpartition("-packages/")
    return module.partition("/")[0].removesuffix(".py") if is_installed and not _is_ignored(path) else ""


def has_hooks(path: str) -> bool:
    """Whether the loops of a file, and its calls of ``iter`` and ``next``, are followed."""
    return is_users_file(path) or path in HOOKED_FILES


def is_training_file(path: str) -> bool:
    """Whether snapshots have the variables of a file's code. A package that trains counts like the user's own files."""
    return has_hooks(path) or package_of(path) in TRAINING_PACKAGES or package_of(path) in PACKAGES_WITH_TRAINER


def is_users_function(function: object) -> bool:
    """Whether an object is a function of the script, or of the package that trains."""
    return type(function) is FunctionType and is_training_file(function.__code__.co_filename)


def is_users_module(module: object, counts: Callable[[str], bool] = is_training_file) -> bool:
    """Whether a module is of the script, or of the package that trains. It runs no code of a lazy module."""
    names = vars(module) if module is not None else {}
    return names.get("__name__") == "__main__" or counts(names.get("__file__") or "")


def is_users_class(kind: type, counts: Callable[[str], bool] = is_training_file) -> bool:
    """Whether a class is defined by the script, or by the package that trains."""
    return is_users_module(sys.modules.get(str(kind.__module__)), counts)


def calling_packages() -> dict[str, str]:
    """Returns the installed files on this thread's stack, without torch and the frameworks, by their import paths."""
    paths = (frame.f_code.co_filename for frame, _ in traceback.walk_stack(sys._getframe()))
    others = ("", "seamark", "seamarkd", "torch", *FRAMEWORKS)
    return {path.rpartition("-packages/")[2]: path for path in paths if package_of(path) not in others}


def is_called_by_script() -> bool:
    """Whether the script's code is nearer to the top of this thread's stack than any framework's."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        if str(frame.f_globals.get("__name__")).partition(".")[0] in FRAMEWORKS:
            return False
        if is_training_file(frame.f_code.co_filename):
            return True
    return False


def _is_ignored(path: str) -> bool:
    ignored = (*LIBRARIES_IN_CHECKOUTS, *IGNORED_FILES.read())
    return any(fnmatch.fnmatchcase(path, f"*/{pattern}") or path == pattern for pattern in ignored)


def codes_in(code: CodeType) -> Iterator[CodeType]:
    """A code object, and those of all functions that it defines."""
    yield code
    for inner in code.co_consts:
        if isinstance(inner, CodeType):
            yield from codes_in(inner)
