"""``seamark.unwrapped``, for a training function whose processes are all restarted after a failure."""

from __future__ import annotations

import functools
import os
import typing
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace

from seamark._worker.calls.running_calls import UnwrappedCall, running
from seamark._worker.stops import preemption
from seamark.inprocess.arguments import call_parameter, with_call
from seamark.inprocess.call_wrapper import CallWrapper
from seamark.inprocess.state import Mode, State


def unwrapped[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    """Calls a training function as `seamark.Wrapper` does, but without in-process restarts::

        @seamark.unwrapped
        def train(call: seamark.CallWrapper) -> None: ...

    Use it with ``--restart-policy any-failed``. ``call.live``, ``call.ping`` and ``seamark.on_preemption`` work as
    usual; ``call.store`` and ``call.state_dict`` do not exist.
    """
    parameter = call_parameter(function)

    @functools.wraps(function)
    def called(*args: P.args, **kwargs: P.kwargs) -> T:
        call = _FunctionCall()
        call.handle_preemption()
        try:
            with running(call):
                given, named = with_call(parameter, call, args, kwargs)
                return typing.cast(Callable[..., T], function)(*given, **named)
        finally:
            preemption.attach(None, nullcontext)

    return called


class _FunctionCall(UnwrappedCall, CallWrapper):
    """The ``CallWrapper`` passed to a function decorated with `unwrapped`."""

    def __init__(self) -> None:
        super().__init__()
        started = State.from_env({"RANK": "0", "WORLD_SIZE": "1", **os.environ})
        self.state = replace(
            started,
            iteration=0,
            restarts=self.restarts,
            active_rank=started.rank,
            active_world_size=started.world_size,
            mode=Mode.ACTIVE,
        )
