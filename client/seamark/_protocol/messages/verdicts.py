"""The result of checking a resume, and the losses that the check has recorded."""

from __future__ import annotations

from seamark._protocol.messages.base import Count, Iteration, Part, Short, Text

OUTCOMES = ("identical", "close", "equivalent", "incomplete", "differs", "fell back", "not checked")
"""The outcomes of a check.

With "close", nondeterministic kernels can explain all that differs. With "equivalent", the run goes on as with another
seed, for a known reason. With "incomplete", nothing proves a difference, but an object lacks its saved value. Only
"differs" says that the resume is wrong. With "fell back", the run does not continue from its newest state, because that
resume was or would be wrong.
"""
IDENTICAL, CLOSE, EQUIVALENT, INCOMPLETE, DIFFERS, FELL_BACK, NOT_CHECKED = OUTCOMES


class StepLoss(Part, frozen=True):
    """The finite scalar from which the first backward pass of a step has started."""

    step: Count
    loss: float


class ResumeVerdict(Part, frozen=True, tag="verdict"):
    """What the comparison of the repeated steps has shown about one resume.

    Attributes:
        resumed_from: the step of the restored state.
        outcome: one of `OUTCOMES`.
        text: the verdict for the terminal. It follows "resumed from step N; ", or "warning: " if the run differs.
        source: where the state came from, as in ``Stamps.state_source``.
        compared: the number of steps that were compared.
        differs_at: the first step that differs; -1 if none does.
        rank: the rank that differs first, or else 0.
        not_restored: the objects that are known to lack their saved values.
        suspects: further objects that may explain a difference.
        before, again: the losses of ``rank`` in the first and in the second pass over the compared steps.
        rung: where a run that fell back continues: "anchor", "replay" or "own resume". It is "same" or "lower" if
            the next attempt decides that. With a rung, the ``text`` stands alone.
        restarts: whether all processes have to start again for that.
    """

    resumed_from: Count
    outcome: Short
    text: Text
    source: Short = ""
    compared: Count = 0
    differs_at: Iteration = -1
    rank: Count = 0
    not_restored: tuple[Text, ...] = ()
    suspects: tuple[Text, ...] = ()
    before: tuple[StepLoss, ...] = ()
    again: tuple[StepLoss, ...] = ()
    rung: Short = ""
    restarts: bool = False

    @property
    def is_warning(self) -> bool:
        """Whether the resumed run differs, or lacks a saved value."""
        return self.differs_at >= 0 or bool(self.not_restored)


class LossReport(Part, frozen=True, tag="losses"):
    """Some losses that rank 0 has recorded since its last report, in order."""

    losses: tuple[StepLoss, ...]
