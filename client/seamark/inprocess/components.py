"""The functions that a user can give to the wrapper, one for each phase of an iteration."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from dataclasses import dataclass, fields

from seamark._base.exceptions import HealthCheckError
from seamark.inprocess.compose import component
from seamark.inprocess.rank_assignment import DEFAULT, Assignment
from seamark.inprocess.state import Mode, State

log = logging.getLogger(__name__)

Component = Callable[[State], State | None]

ABORT_TIMEOUT = 10.0
"""Seconds that the user's ``abort`` may take. After that the restart continues without waiting for it."""


@dataclass(frozen=True, slots=True)
class Components:
    """The components of a wrapper; None for those that were not given.

    Raises:
        TypeError: one of them can't be called.
    """

    initialize: Component | None = None
    abort: Component | None = None
    finalize: Component | None = None
    health_check: Component | None = None
    completion: Component | None = None
    terminate: Component | None = None
    rank_assignment: Assignment | None = None

    def __post_init__(self) -> None:
        for field in fields(self):
            object.__setattr__(self, field.name, component(field.name, getattr(self, field.name)))

    @property
    def assignment(self) -> Assignment:
        """The rank assignment, or the default one."""
        return self.rank_assignment or DEFAULT

    def begin_abort(self, state: State) -> threading.Thread | None:
        """Call the user's ``abort`` on a thread, so that it delays neither this thread nor the main one."""
        if self.abort is None:
            return None
        thread = threading.Thread(target=_logged, args=("abort", self.abort, state), name="seamark-abort", daemon=True)
        thread.start()
        return thread

    def clean_up(self, state: State) -> None:
        """Call ``finalize`` and then ``health_check``. Exceptions of the latter become a HealthCheckError."""
        if self.finalize is not None and state.mode is Mode.ACTIVE:
            self.finalize(state)
        if self.health_check is not None:
            try:
                self.health_check(state)
            except HealthCheckError:
                raise
            except Exception as error:
                raise HealthCheckError(f"rank {state.rank} failed its health check: {error}") from error

    def terminated(self, state: State) -> None:
        """Call ``terminate``, because this rank ends with an exception. Errors in it are only logged."""
        if self.terminate is not None:
            _logged("terminate", self.terminate, state)


def _logged(name: str, called: Component, state: State) -> None:
    try:
        called(state)
    except Exception:
        log.exception("rank %d: %s raised an exception, which is ignored", state.rank, name)
