"""Stores each rank's return value of a wrapped function, for a process that replaces the rank after the call.

The values are in the job's TCPStore, which any process that reaches it can write to. So they are literals, not pickles.
"""

from __future__ import annotations

import ast
import os
from typing import Any

from seamark._base.environment import WorkerEnvironment
from seamark.inprocess.state import EXPORTED

MOST_CHARACTERS = 65_536
ABSENT = object()
"""The sentinel return value of a member that did not run the function."""


def keep(store: Any, worker: WorkerEnvironment, call: int, iteration: int, value: object) -> None:
    """Stores this rank's return value, if it is plain data, and its environment variables such as RANK."""
    store.set(_key(worker, call, f"{iteration}_{worker.member}"), _literal(value))
    store.set(_key(worker, call, f"{iteration}_{worker.member}_place"), " ".join(os.environ[name] for name in EXPORTED))
    store.set(_key(worker, call, "iteration"), str(iteration))


def recall(store: Any, worker: WorkerEnvironment, call: int) -> object:
    """Returns this member's stored return value of a completed call, or ``ABSENT``.

    Also restores the environment variables, such as RANK, that were stored with the value.

    Raises:
        LookupError: the value was not kept.
    """
    last = _key(worker, call, "iteration")
    if not store.check([last]):
        raise LookupError("the TCPStore with its return value was lost")
    key = _key(worker, call, f"{int(store.get(last))}_{worker.member}")
    if not store.check([key]):
        return ABSENT
    text = store.get(key).decode()
    if not text:
        raise LookupError("only small plain data (numbers, strings, tuples, lists, dicts) is kept as a return value")
    os.environ.update(zip(EXPORTED, store.get(f"{key}_place").decode().split(), strict=True))
    return ast.literal_eval(text)


def _key(worker: WorkerEnvironment, call: int, name: str) -> str:
    return f"returned_{worker.generation}_{call}_{name}"


def _literal(value: object) -> str:
    """Returns a literal from which ``ast.literal_eval`` restores ``value``, or an empty string if there is none."""
    todo, seen = [value], 0
    while todo:
        item, seen = todo.pop(), seen + 1
        if type(item) in (tuple, list, set, dict) and seen + len(item) < MOST_CHARACTERS:  # type: ignore[arg-type]
            todo += item.items() if isinstance(item, dict) else item  # type: ignore[arg-type]
        elif type(item) not in (type(None), bool, int, float, str, bytes):
            return ""
    try:
        text = repr(value)
        return text if len(text) <= MOST_CHARACTERS and ast.literal_eval(text) == value else ""
    except (ValueError, SyntaxError, RecursionError):
        # Such as a float that is not finite.
        return ""
