"""The kinds of ``RestartAbort`` with which Seamark itself ends a job. Each has its own code in ``AbortJob``."""

from __future__ import annotations

import shlex

from seamark._base.exceptions import RestartAbort


class RunRefused(RestartAbort):
    """Aborts a job that the same command could not start either, such as one whose saved state does not fit.

    Args:
        reason: a human-readable explanation.
        options: the words that ``reason`` suggests adding to ``seamark run``.
    """

    def __init__(self, reason: str = "", options: tuple[str, ...] = ()) -> None:
        super().__init__(reason)
        self.options = options


class OtherExperiment(RunRefused):
    """Aborts a job that would mix two experiments. ``seamark run`` prints a command for each way to go on."""

    @classmethod
    def because(cls, finding: str, options: tuple[str, ...]) -> OtherExperiment:
        """Adds the ways to go on to the sentence ``finding``. With ``options``, the command starts a child run."""
        return cls(
            f"{finding}. The state is kept: undo the change to resume it, or add --accept-difference if the change is "
            f"harmless. To continue from that state as a new run with the change, add {shlex.join(options)}. To delete "
            "it and repeat the run from its start, add --from-scratch",
            options,
        )


class StoppedAsDifferent(RestartAbort):
    """Aborts a job whose run has no way to continue exactly."""


class BucketAbort(RestartAbort):
    """Aborts a job because its own bucket does not answer. The same command may succeed later."""
