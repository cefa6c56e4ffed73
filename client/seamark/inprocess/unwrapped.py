"""``seamark.unwrapped``, for a training function whose processes are all restarted after a fault."""

from __future__ import annotations

import functools
import typing
from collections.abc import Callable
from contextlib import nullcontext
from typing import ParamSpec, TypeVar

from seamark import preemption
from seamark.inprocess.arguments import call_parameter, with_call
from seamark.inprocess.tracked_loops import PlainCall, running

P = ParamSpec("P")
T = TypeVar("T")


def unwrapped(function: Callable[P, T]) -> Callable[P, T]:
    """Calls a function as `seamark.Wrapper` does, but without restarts in process::

        @seamark.unwrapped
        def train(call: seamark.CallWrapper) -> None: ...

    Use it with ``--restart-policy any-failed``. ``call.live``, ``call.ping`` and ``seamark.on_preemption`` work as
    usual; ``call.store`` and ``call.state_dict`` do not exist.
    """
    parameter = call_parameter(function)

    @functools.wraps(function)
    def called(*args: P.args, **kwargs: P.kwargs) -> T:
        call = PlainCall()
        call.handle_preemption()
        try:
            with running(call):
                given, named = with_call(parameter, call, args, kwargs)
                return typing.cast(Callable[..., T], function)(*given, **named)
        finally:
            preemption.attach(None, nullcontext)

    return called
