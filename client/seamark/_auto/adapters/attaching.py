"""Handles failures to attach to a framework: the user gets one warning, and training runs without auto-resume.

A missing framework attribute would otherwise fail late, during training or recovery. So each integration lists the
names that it uses, and checks them up front with `missing_name`. This module does not import torch.
"""

from __future__ import annotations

import contextlib
import importlib
import inspect
import operator
import os
import re
from collections.abc import Iterable, Iterator, Mapping

from seamark._auto.adapters.found_trainings import leave_alone
from seamark._base.environment import AUTO_RESUME
from seamark._base.shortening import shortened
from seamark._worker.errors.error_report import is_communication_error
from seamark._worker.errors.hook_errors import LONGEST_ERROR
from seamark._worker.errors.hook_errors import Unsupported as Unsupported
from seamark._worker.errors.suspects import SUSPECTS


def is_on() -> bool:
    """Whether this process belongs to a job with ``--auto-resume``."""
    return AUTO_RESUME in os.environ


def attach(module: str) -> None:
    """Lets the adapter in ``module`` attach itself to its framework, or tells the user why it can't."""
    # The script may only import the framework, and train in a loop of its own.
    with attaching(is_trainer=False):
        importlib.import_module(module).attach()


def reason_of(error: Exception) -> str:
    """Returns the reason to show to the user for an exception that was raised while attaching."""
    if isinstance(error, Unsupported):
        return str(error)
    return f"Seamark can't attach to it ({shortened(f'{type(error).__name__}: {error}', LONGEST_ERROR)})"


@contextlib.contextmanager
def attaching(hooks: contextlib.ExitStack | None = None, *, is_trainer: bool = True) -> Iterator[None]:
    """Turns an exception in the block into a warning, and removes the hooks registered in ``hooks``.

    The block must not load a saved state: a failed load must not make training restart from scratch.
    """
    try:
        yield
    except Exception as error:
        if is_communication_error(error):
            # Another rank has failed. That says nothing about the training, which the next attempt can protect.
            raise
        if hooks is not None:
            hooks.close()
        leave_alone(reason_of(error), is_trainer=is_trainer)


def refuse(reason: str) -> None:
    """Raises `Unsupported`, unless the reason is empty."""
    if reason:
        raise Unsupported(reason)


def suspect_untested(untested: Mapping[str, object]) -> None:
    """Makes suspects of the untested features that a training uses. ``untested`` maps each to whether it is used."""
    SUSPECTS.add_untested(feature for feature, is_used in untested.items() if is_used)


def major_minor(version: str) -> tuple[int, ...]:
    """The first two numbers of a framework's version."""
    return tuple(map(int, re.findall(r"\d+", version)[:2]))


def missing_name(root: object, paths: Iterable[str]) -> str:
    """Returns the first dotted attribute path that ``root`` lacks, or an empty string if all exist.

    An attribute that is not set yet counts as present if a method of its owner refers to it.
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
