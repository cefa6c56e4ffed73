"""The one rule for all frameworks: any failure to attach gives one note, and the training runs as without the flag.

A missing name would only fail later, in the middle of the training or after a fault. So each integration lists the
names of its framework that it uses, and has `missing_name` look for them first. This module imports no torch.
"""

from __future__ import annotations

import contextlib
import inspect
import operator
import re
from collections.abc import Iterable, Iterator, Mapping

from seamark._base.shortening import shortened
from seamark._worker.hook_errors import LONGEST_ERROR
from seamark.integrations._core.found_trainings import leave_alone


class Unsupported(Exception):
    """A training can't have snapshots. The text follows the word "because"."""


def reason_of(error: Exception) -> str:
    """What the user is told of an exception while attaching."""
    if isinstance(error, Unsupported):
        return str(error)
    return f"Seamark can't attach to it ({shortened(f'{type(error).__name__}: {error}', LONGEST_ERROR)})"


@contextlib.contextmanager
def attaching(hooks: contextlib.ExitStack | None = None, *, is_trainer: bool = True) -> Iterator[None]:
    """An exception ends only this block, and takes the hooks back that it has set.

    The block must not load a saved state: if that fails, the training must not begin again as if there were none.
    """
    try:
        yield
    except Exception as error:
        if hooks is not None:
            hooks.close()
        leave_alone(reason_of(error), is_trainer=is_trainer)


def refuse(reason: str) -> None:
    """Raises `Unsupported`, unless the reason is empty."""
    if reason:
        raise Unsupported(reason)


def with_limits(name: str, untested: Mapping[str, object]) -> str:
    """The name of a trainer for the user, followed by the untested things that it uses."""
    limits = " and ".join(what for what, is_used in untested.items() if is_used)
    return f"{name}; it is not tested with {limits}" if limits else name


def release_in(version: str) -> tuple[int, ...]:
    """The first two numbers of a framework's version."""
    return tuple(map(int, re.findall(r"\d+", version)[:2]))


def missing_name(root: object, paths: Iterable[str]) -> str:
    """The first of these dotted paths that leads to nothing; empty if there is none.

    An attribute that an object only gets later counts if one of its methods uses it.
    """
    for path in paths:
        owners, _, name = path.rpartition(".")
        try:
            owner = operator.attrgetter(owners)(root) if owners else root
        except AttributeError:
            return path
        if not hasattr(owner, name) and not _uses(owner if isinstance(owner, type) else type(owner), name):
            return path
    return ""


def _uses(kind: type, name: str) -> bool:
    methods = (
        inspect.unwrap(value) for base in kind.__mro__ for value in vars(base).values() if inspect.isfunction(value)
    )
    return any(name in method.__code__.co_names for method in methods if inspect.isfunction(method))
