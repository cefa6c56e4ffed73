"""Classifies exceptions into failure kinds. torch's exceptions are matched by name, to avoid importing torch."""

from __future__ import annotations

import pickle
import re
import traceback
from collections.abc import Iterator
from contextlib import suppress
from typing import Literal

from seamark._failures.kinds import KINDS, MESSAGES, Kind, is_kind

MESSAGE_LIMIT = 4_096
"""Characters of an exception's message that are searched."""

_MESSAGES = tuple((re.compile(regex), kind) for regex, kind in MESSAGES)
_NAMES: dict[str, Kind] = {
    "torch.OutOfMemoryError": "oom",
    "torch.distributed.DistError": "transient",
    "builtins.MemoryError": "oom",
    "builtins.TimeoutError": "timeout",
    "builtins.ConnectionError": "transient",
}
_WITHOUT_ERRNO = re.compile(
    r"DataLoader worker \(pid|PytorchStreamWriter failed|unexpected pos \d|No space left|quota exceeded"
)
"""Matches the errors by which torch and safetensors report a killed worker or a full disk."""
_mapped: dict[type[BaseException], Kind] = {}


def map_failure(exception_type: type[BaseException], kind: str) -> None:
    """Classifies an exception type and its subclasses as the given kind of failure::

        seamark.map_failure(BadRecordError, "poison_input")

    This overrides Seamark's own rules, so map the narrowest type that you can. If several mapped types fit, the nearest
    base class counts. A second call for the same type replaces the first.

    Args:
        exception_type: a class, not an instance.
        kind: spot_preemption, poison_input, oom, transient, timeout, hardware or unknown.

    Raises:
        TypeError: `exception_type` is not an exception class.
        ValueError: `kind` is not a kind of failure.
    """
    if not (isinstance(exception_type, type) and issubclass(exception_type, BaseException)):
        raise TypeError(f"map_failure() takes an exception class such as ValueError, not {exception_type!r}")
    if not is_kind(kind):
        raise ValueError(f"{kind!r} is not a kind of failure: choose one of {', '.join(KINDS)}")
    _mapped[exception_type] = kind


def export_mappings() -> list[bytes]:
    """Returns the pickled ``map_failure`` registrations, for a child process that is not forked."""
    exported = []
    for mapping in _mapped.items():
        # A local class can't be pickled, and the child can't have it either.
        with suppress(pickle.PicklingError, AttributeError):
            exported.append(pickle.dumps(mapping))
    return exported


def import_mappings(exported: list[bytes]) -> None:
    """Applies the parent's ``map_failure`` registrations, skipping classes that this process can't import."""
    for mapping in exported:
        with suppress(ImportError, AttributeError):
            map_failure(*pickle.loads(mapping))


def kind_of(error: BaseException) -> Kind | Literal[""]:
    """Classifies an exception as a kind of failure.

    If no rule matches the exception itself, its nearest matching cause is used. For an exception group, the first
    matching member is used.

    Returns:
        The kind, or "" if no rule matches.
    """
    return next((kind for cause in causes(error) if (kind := _own_kind(cause))), "")


def is_of_machine(error: BaseException) -> bool:
    """Returns whether memory, a disk, a device, the network or another process has caused an exception."""
    for cause in causes(error):
        # A file may be missing, or be there already, because of what the script has done.
        if isinstance(cause, OSError) and not isinstance(cause, FileNotFoundError | FileExistsError):
            return True
        if _own_kind(cause) or _WITHOUT_ERRNO.search(str(cause)[:MESSAGE_LIMIT]):
            return True
    return False


def causes(error: BaseException) -> Iterator[BaseException]:
    """The exception, then the exceptions that caused it, nearest first."""
    seen: set[int] = set()
    waiting: list[BaseException | None] = [error]
    while waiting:
        cause = waiting.pop(0)
        if cause is None or id(cause) in seen:
            continue
        seen.add(id(cause))
        yield cause
        if isinstance(cause, BaseExceptionGroup):
            waiting += cause.exceptions
        waiting.append(cause.__cause__ if cause.__suppress_context__ else cause.__context__)


def _own_kind(error: BaseException) -> Kind | Literal[""]:
    ancestors = type(error).__mro__
    if mapped := next((_mapped[ancestor] for ancestor in ancestors if ancestor in _mapped), None):
        return mapped
    if isinstance(error, RuntimeError | OSError):
        message = "".join(traceback.format_exception_only(error))[:MESSAGE_LIMIT]
        for regex, kind in _MESSAGES:
            if regex.search(message):
                return kind
    names = (f"{ancestor.__module__}.{ancestor.__qualname__}" for ancestor in ancestors)
    return next((_NAMES[name] for name in names if name in _NAMES), "")
