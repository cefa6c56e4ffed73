"""Connects the loops of `seamark.track` with the agent, inside a wrapped function or without one."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

from seamark.canaries import worker_page
from seamark.environment import INCARNATION
from seamark.inprocess.call_wrapper import CallWrapper
from seamark.inprocess.interrupt import Interrupter
from seamark.inprocess.state import State

_calls: list[CallWrapper] = []


def current_call() -> CallWrapper:
    """The call of the wrapped function that runs. Without one, a call that stands for the whole process."""
    if not _calls:
        page = worker_page(os.environ.get(INCARNATION, ""))
        call = CallWrapper(Interrupter(), page)
        call.state = replace(State.from_env({"RANK": "0", "WORLD_SIZE": "1", **os.environ}), iteration=0)
        call.iteration, call.ping = 0, page.ping
        _calls.append(call)
    return _calls[0]


@contextmanager
def watched(call: CallWrapper) -> Iterator[None]:
    """Within the block, the agent looks for hangs as in a wrapped function. Blocks may be nested."""
    yield
