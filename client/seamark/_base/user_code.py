"""Tells the user's own code from that of Python, Seamark and installed packages."""

from __future__ import annotations

import fnmatch
import functools
import os
import sys
from collections.abc import Iterator
from types import CodeType, FunctionType

from seamark._base.environment import IGNORED_FILES, OWN_PACKAGES
from seamark._base.source_files import STANDARD_LIBRARY

SEAMARK = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
NOT_THE_USERS = (STANDARD_LIBRARY, SEAMARK + os.sep, SEAMARK + "d" + os.sep, "<")
LIBRARIES_IN_CHECKOUTS = ("megatron/core/*/*",)
"""Megatron-LM is run from a checkout, and to follow the loops in its layers and optimizers would take minutes."""


@functools.cache
def is_users_file(path: str) -> bool:
    """Whether a source file counts as a part of the script. Two variables add packages and leave files out."""
    ignored = (*LIBRARIES_IN_CHECKOUTS, *_listed(IGNORED_FILES))
    if any(fnmatch.fnmatch(path, f"*/{pattern}") or path == pattern for pattern in ignored):
        return False
    _, is_installed, module = path.rpartition("-packages/")
    if is_installed:
        own = (package.replace(".", "/") for package in _listed(OWN_PACKAGES))
        return any(module.startswith((f"{package}/", f"{package}.py")) for package in own)
    return bool(path) and not path.startswith(NOT_THE_USERS)


def is_users_function(function: object) -> bool:
    """Whether it is a function of such a file."""
    return type(function) is FunctionType and is_users_file(function.__code__.co_filename)


def is_users_module(module: object) -> bool:
    """The same for a module. It runs no code of a module that imports its parts lazily."""
    names = vars(module) if module is not None else {}
    return names.get("__name__") == "__main__" or is_users_file(names.get("__file__") or "")


def is_users_class(kind: type) -> bool:
    """The same for a class."""
    return is_users_module(sys.modules.get(str(kind.__module__)))


def _listed(variable: str) -> list[str]:
    return [part.strip() for part in os.environ.get(variable, "").split(",") if part.strip()]


def codes_in(code: CodeType) -> Iterator[CodeType]:
    """A code object, and those of all functions that it defines."""
    yield code
    for inner in code.co_consts:
        if isinstance(inner, CodeType):
            yield from codes_in(inner)
