"""``seamark.Wrapper``, which restarts a training function in the same process after a failure of any rank."""

from __future__ import annotations

import functools
import inspect
import os
import sys
import typing
from collections.abc import Callable, Mapping
from datetime import timedelta
from types import EllipsisType

from seamark._base.environment import WorkerEnvironment
from seamark._base.exceptions import RestartError
from seamark._base.ignored_arguments import ignore
from seamark._base.value_checks import suggest
from seamark._torch.torch_support import check_torch
from seamark._worker.calls.frameworks import who_made_a_group
from seamark._worker.hangs.stall_timeouts import StallSettings
from seamark._worker.hangs.timeouts import GRACE, HARD, timeouts
from seamark._worker.stops.interrupt import DEFAULT_SIGNAL
from seamark.inprocess.arguments import call_parameter, check_arguments, with_call
from seamark.inprocess.call_wrapper import CallWrapper
from seamark.inprocess.components import Component, Components
from seamark.inprocess.compose import Compose, component
from seamark.inprocess.initialize import check_minimum
from seamark.inprocess.rank_assignment import DEFAULT, Assignment
from seamark.inprocess.restarter import Restarter
from seamark.inprocess.script_stores import share_job_store

__all__ = ["CallWrapper", "Wrapper"]

CallWrapper.__module__ = __name__


class Wrapper:
    """Restarts a training function in the same process after each failure::

        @seamark.Wrapper()
        def train(call: seamark.CallWrapper) -> None:
            torch.distributed.init_process_group("gloo")
            ...

        train()

    If any rank raises an exception or dies, all ranks call the function again from the start. The call returns once the
    function has returned on all ranks. A parameter annotated with ``CallWrapper`` receives a handle to the call. Each
    attempt to run the function is called an iteration.

    The first seven arguments are components: functions of a ``State`` (``rank_assignment``: of ``Ranks``), or a
    ``Compose`` of several.

    Args:
        initialize: called before the function in every iteration. An exception is a failure; ``RestartAbort`` ends the
            job.
        abort: called on a thread after a failure, once the process groups are aborted. Its exceptions are logged.
        finalize: called after a failure has ended the function. If it raises, this rank leaves the job.
        health_check: called after ``finalize``. If it raises, this rank leaves the job.
        rank_assignment: decides which ranks take part, and under which number. By default ``ShiftRanks`` closes gaps.
        completion: called once the function has returned on all ranks.
        terminate: called if this rank ends with an exception. Its own exceptions are logged.
        idle_timeout: seconds, or a ``timedelta``. If no rank makes progress or shows activity for this long, all ranks
            restart in process. By default they have at least 60 s if all wait in collectives, and otherwise at least
            10 minutes. None turns off this timeout and ``step_timeout``.
        step_timeout: the timeout for ranks that show activity while none makes progress, after their first ``ping()``
            in the iteration. By default it is at least an hour.
        soft_timeout: replaces ``idle_timeout`` and ``step_timeout`` with an exact limit for each rank: how long it may
            run no Python, or, after its first ``ping()``, not call ``ping()``. None for no limit, and no hard timeout
            either.
        hard_timeout: counts from the same moment as the idle or soft timeout. A rank that could not be interrupted by
            then is killed, and replaced as the restart policy says. Without ``soft_timeout`` a rank that shows activity
            is left alone, and each rank has ``hard_timeout`` less ``idle_timeout`` (or 60 s) to follow an interrupt.
        initial_timeout: limit for the first ``ping()`` of an iteration; None for no limit.
        out_of_section_timeout: limit between two ``seamark.section`` blocks; None for no limit.
        timeout_safety_factor: if set, a ``ping()`` or section that takes this many times as long as earlier ones counts
            as a hang, even before the soft timeout (NVRx's launcher uses 5.0).
        termination_grace_time: seconds between SIGTERM and SIGKILL.
        enabled: False returns the function as it is.
        interrupt_signal: the signal that interrupts the main thread. It must have no handler.
        rank_filter: called after ``rank_assignment``, as in some scripts for NVRx.
        reference_only: arguments of NVRx's wrapper without a meaning here, such as ``store_factory``, ``store_kwargs``,
            ``heartbeat_interval``, ``barrier_timeout`` and ``last_call_wait``: nothing polls, and the TCPStore is not
                in a rank. They are accepted and logged, so that a script for NVRx runs.

    Raises:
        TypeError: a component can't be called, or an argument is unknown to both wrappers.
        ValueError: a timeout is not above 0, or ``hard_timeout`` is not above ``soft_timeout`` or ``idle_timeout``.
    """

    def __init__(
        self,
        *,
        initialize: Component | None = None,
        abort: Component | None = None,
        finalize: Component | None = None,
        health_check: Component | None = None,
        rank_assignment: Assignment | None = None,
        completion: Component | None = None,
        terminate: Component | None = None,
        soft_timeout: float | timedelta | EllipsisType | None = ...,
        hard_timeout: float | timedelta | None = HARD,
        initial_timeout: float | timedelta | None = None,
        out_of_section_timeout: float | timedelta | None = None,
        timeout_safety_factor: float | None = None,
        termination_grace_time: float | timedelta = GRACE,
        idle_timeout: float | timedelta | EllipsisType | None = ...,
        step_timeout: float | timedelta | EllipsisType | None = ...,
        enabled: bool = True,
        interrupt_signal: int = DEFAULT_SIGNAL,
        rank_filter: Assignment | None = None,
        **reference_only: object,
    ) -> None:
        _check_reference_only(reference_only)
        if reference_only.keys() & {"store_factory", "store_kwargs"}:
            share_job_store(0, 1)  # a script for NVRx makes its own store before it calls the function
        if rank_filter is not None:
            rank_assignment = Compose(rank_filter, component("rank_assignment", rank_assignment) or DEFAULT)
        self.components = Components(initialize, abort, finalize, health_check, completion, terminate, rank_assignment)
        self.timeouts = timeouts(
            soft=soft_timeout,
            hard=hard_timeout,
            grace=termination_grace_time,
            initial=initial_timeout,
            outside=out_of_section_timeout,
            safety=timeout_safety_factor,
            idle=idle_timeout,
        )
        self._stall_settings = StallSettings.of_wrapper(idle_timeout, step_timeout) if soft_timeout is ... else None
        self.enabled = enabled
        self.interrupt_signal = interrupt_signal

    def __call__[**P, T](self, function: Callable[P, T]) -> Callable[P, T]:
        """Returns ``function`` wrapped for in-process restarts, or unchanged if ``enabled`` is False.

        Raises (when the wrapped function is called):
            RestartError: the process was not started by Seamark, the caller is not the main thread, a process group
                exists already, torch is too old or too new, or this process was replaced.
            RankDiscarded: the rank assignment has dropped this rank.
            AgentConnectionError: the thread that talks to the agent has failed.
            RestartAbort: the function, ``initialize`` or the rank assignment has ended the job.
            TypeError: the arguments don't fit the function.
        """
        if not self.enabled:
            return function
        parameter = call_parameter(function)

        @functools.wraps(function)
        def wrapped(*args: P.args, **kwargs: P.kwargs) -> T:
            _check_no_group()
            check_torch()
            check_arguments(function, *with_call(parameter, None, args, kwargs))
            environment = WorkerEnvironment.read()
            if not environment.alone:
                check_minimum(self.components.initialize, environment.min_world_size)
            stalls = self._stall_settings
            if stalls is not None:
                stalls = stalls.merged(StallSettings.read(os.environ))
            with Restarter(environment, self.components, self.timeouts, stalls, self.interrupt_signal) as restarter:
                given, named = with_call(parameter, restarter.call, args, kwargs)
                return restarter.run(lambda: typing.cast(Callable[..., T], function)(*given, **named))

        return wrapped


_REFERENCE_ONLY = frozenset(
    {
        "barrier_timeout",
        "completion_timeout",
        "heartbeat_interval",
        "heartbeat_timeout",
        "last_call_wait",
        "monitor_process_interval",
        "monitor_process_logfile",
        "monitor_process_pidfile",
        "monitor_thread_interval",
        "progress_watchdog_interval",
        "store_factory",
        "store_kwargs",
    }
)


def _check_reference_only(given: Mapping[str, object]) -> None:
    for name in given:
        if name not in _REFERENCE_ONLY:
            known = [parameter for parameter in inspect.signature(Wrapper).parameters if parameter != "reference_only"]
            raise TypeError(f"Wrapper has no argument {name!r}: {suggest(name, [*known, *sorted(_REFERENCE_ONLY)])}")
    ignore("Wrapper", *sorted(given))


def _check_no_group() -> None:
    distributed = sys.modules.get("torch.distributed")
    if distributed is not None and distributed.is_initialized():
        raise RestartError(
            "a process group is initialised already, and a restart can't create it again: create it inside the wrapped "
            f"function{who_made_a_group()}"
        )
