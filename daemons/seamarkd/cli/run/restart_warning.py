"""Warns on the restart of a script that Seamark can't resume, which may start over and overwrite its checkpoints."""

from __future__ import annotations

from collections.abc import Callable

from seamark._protocol.messages import JobStatus

WARNING = (
    "warning: the script is started again, and this job had not begun a training under --auto-resume or seamark.track. "
    "Unless these have saved a state in an earlier job, or the script loads its last checkpoint by itself, it begins "
    "at its first step and may overwrite its checkpoints: then stop the job now. With --max-restarts 0, a failure ends "
    "the job instead"
)


class RestartWarning:
    """Decides from the statuses of a job whether to warn. It warns once, at the first restart.

    Args:
        was_protected: returns whether an earlier job of the run has trained under ``--auto-resume`` or ``track``. This
            job has then only failed in its setup.
    """

    def __init__(self, was_protected: Callable[[], bool] = lambda: False) -> None:
        self._was_protected = was_protected
        self._needed: bool | None = None

    def call_off(self) -> None:
        """Gives no warning, because the workers themselves refuse a restart into their outputs."""
        self._needed = False

    def take(self, status: JobStatus) -> str:
        """Returns the restart warning if ``status`` makes it due, and otherwise an empty string."""
        # A failure counts as soon as the restart is decided, while the old processes are still being stopped.
        restarted = status.process_restarts > 0 or status.generation > 0
        if self._needed is None:
            # A command that attaches after a restart is too late to warn, and can't tell what the script uses.
            self._needed = not restarted
        # After a restart of all processes, a job has an iteration even if it has no wrapped function.
        if status.datasets or status.tracked or (status.generation == 0 and status.iteration >= 0):
            self._needed = False
        if not (self._needed and restarted):
            return ""
        self._needed = False
        return "" if self._was_protected() else WARNING
