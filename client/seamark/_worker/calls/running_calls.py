"""Connects the loops of `seamark.track` with the agent, inside a wrapped function or without one.

Inside ``seamark.Wrapper`` the wrapper does everything. Any other loop is *unwrapped*: a fault restarts all its
processes, and ``unwrapped_loops`` talks to the agent.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from seamark._base.environment import GENERATION, INCARNATION, earlier_masters
from seamark._worker.activity.canaries import worker_page
from seamark._worker.calls.call import Call
from seamark._worker.connection.notices import tell_user
from seamark._worker.errors.peer_errors import hold_back_errors_about_peers
from seamark._worker.host import launched
from seamark._worker.stops import preemption
from seamark._worker.stops.interrupt import Interrupter
from seamark._worker.user_stops import is_job_interrupted

if TYPE_CHECKING:
    from seamark._worker.calls.unwrapped_loops import UnwrappedLoops


class UnwrappedCall(Call):
    """The `Call` for loops without in-process restarts. It needs no signal, so any thread can create it."""

    def __init__(self) -> None:
        self.page = worker_page(os.environ.get(INCARNATION, ""))
        super().__init__(Interrupter(None), self.page)
        counts = (os.environ.get(name, "") for name in (GENERATION, "TORCHELASTIC_RESTART_COUNT"))
        self.restarts = earlier_masters() + max(int(count) if count.isdecimal() else 0 for count in counts)
        self.iteration, self.ping = 0, self._ping_and_report
        self._has_stepped = False

    def handle_preemption(self) -> None:
        """Makes this call's ``ping()`` run the ``seamark.on_preemption`` callback after SIGTERM."""
        preemption.attach(self._call_at_ping, self._interrupter.atomic)

    def _call_at_ping(self, action: Callable[[], None]) -> None:
        self.page.at_ping = action

    def _ping_and_report(self) -> None:
        if not self._has_stepped:
            self._has_stepped = True
            self.stamp("first_step")
            if self.state_source and (loops := _unwrapped_loops(self)):
                loops.report(self)
            # Later steps have nothing to report, and go straight to the page.
            vars(self).update(ping=self.page.ping, finished=self.page.finish_step)
        self.page.ping()


class _Calls:
    """The registry of this process's active `Call` objects."""

    def __init__(self) -> None:
        self.running: list[Call] = []
        self.whole: UnwrappedCall | None = None
        """The call shared by loops that run outside any wrapped function."""
        self.loops: UnwrappedLoops | None = None
        self.has_used_wrapper = False


_process = _Calls()
# A forked child has neither the threads nor the progress page of its parent.
os.register_at_fork(after_in_child=_process.__init__)  # type: ignore[misc]


def current_call() -> Call:
    """Returns the `Call` of the running wrapped function or, outside of one, a call for the whole process.

    Raises:
        ValueError: an environment variable that sets a timeout is not valid.
    """
    if not _process.running and _process.whole is None:
        if reason := why_no_rank():
            tell_user(f"this run gets no snapshots in memory, because {reason}")
        _process.whole = UnwrappedCall()
    call = _process.running[-1] if _process.running else _process.whole
    assert call is not None
    worker_page(os.environ.get(INCARNATION, "")).tracked = True
    if isinstance(call, UnwrappedCall) and _unwrapped_loops(call):
        hold_back_errors_about_peers()
    return call


def why_no_rank() -> str:
    """Returns why this process can't be a rank, or an empty string if it is one.

    Call it when a run starts: it also registers a worker's subprocess as a rank.
    """
    if is_job_interrupted():
        # A new run would free the snapshots that the emergency checkpoint is written from.
        return "the job was interrupted by Ctrl-C"
    return "" if _process.running else launched.begin_training()


def is_in_wrapped_function() -> bool:
    """Whether a function of ``seamark.Wrapper`` runs."""
    return bool(_process.running)


def has_used_wrapper() -> bool:
    """Whether a function of ``seamark.Wrapper`` has run, after which the agent replaces a dead worker by itself."""
    return _process.has_used_wrapper


@contextmanager
def running(call: Call) -> Iterator[None]:
    """Within the block, `current_call` is this call."""
    # Later loops outside of functions get a new call, so that the places of all trainings rise in the script's order.
    _process.whole = None
    if _process.loops is not None:
        _process.loops.forget()
    _process.running.append(call)
    _process.has_used_wrapper |= not isinstance(call, UnwrappedCall)
    try:
        yield
    finally:
        if call in _process.running:
            _process.running.remove(call)


@contextmanager
def watched(call: Call) -> Iterator[None]:
    """Enables hang detection in the block, as in a wrapped function. Blocks may be nested, and may exit late."""
    if not isinstance(call, UnwrappedCall) or not all(isinstance(other, UnwrappedCall) for other in _process.running):
        yield
        return
    call.handle_preemption()
    loops = _unwrapped_loops(call)
    if loops is None:
        yield
        return
    loops.report(call)
    with loops.watched():
        yield


def _unwrapped_loops(call: UnwrappedCall) -> UnwrappedLoops | None:
    """The connection to the agent; None without an agent."""
    if _process.loops is None and call.page.shared:
        # Imported only here: a script without an agent needs no sockets.
        from seamark._worker.calls.unwrapped_loops import UnwrappedLoops

        _process.loops = UnwrappedLoops(call.page)
    return _process.loops
