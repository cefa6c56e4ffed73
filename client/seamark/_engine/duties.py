"""The work that may be due before a training step.

Each duty does its work if it is due, and returns the next step at which it has to be asked again. Until the earliest
of those steps, the lifecycle only counts. Duties that run collectives do so at steps on which all ranks have agreed, so
a single rank may be woken earlier at any time.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from seamark._engine.pacing import NEVER
from seamark._engine.resume_check.check import ResumeChecker
from seamark._engine.training_run import TrainingRun
from seamark._state.gradients import OBSERVED_STEPS
from seamark._state.tracked_state import TrackedState, unsavable
from seamark._torch.group import gather
from seamark._worker.errors.hook_errors import Unsupported, contained

Duty = Callable[[int], int]
"""Gets the step that is about to begin, and returns the next step that needs this duty."""


class Duties:
    """The duties of one training run.

    Args:
        of_adapter: further duties, which run last.
        is_optional: whether an unsavable state only ends the protection, which all ranks then have to learn together.

    Attributes:
        has_new_loop: whether an inner loop has begun since the last step.
    """

    def __init__(
        self,
        run: TrainingRun,
        state: TrackedState,
        check: ResumeChecker,
        of_adapter: Sequence[Duty],
        *,
        is_optional: bool,
    ) -> None:
        self._run, self._state, self._of_adapter, self._is_optional = run, state, of_adapter, is_optional
        self.check = check
        self.has_new_loop = False

    def run(self, step: int, seconds: float) -> int:
        """Runs the duties in their order, and returns the next step that needs any. The last step took ``seconds``."""
        run, state = self._run, self._state
        return min(
            self._find_new_wrappers(),
            self.check.judge_if_due(step),
            run.descent.before_step(step),
            self._check_state_is_savable(step),
            run.vote_and_snapshot(state, seconds),
            run.begin_step(),
            self._watch_gradient_reuse(step),
            self.check.before_step(step),
            state.step_meter.before_step(step, state.setup.schedule_steps()),
            *(duty(step) for duty in self._of_adapter),
        )

    def _find_new_wrappers(self) -> int:
        """The code before an inner loop may have wrapped the model in DistributedDataParallel."""
        if self.has_new_loop:
            self.has_new_loop = False
            with contained():
                self._state.begin_loop()
        return NEVER

    def _check_state_is_savable(self, step: int) -> int:
        """Optimizers and loaders create their state in the first step, so it is checked again after that step."""
        due = self._run.first_step + 1
        if step == due:
            problem = ""
            with contained():
                problem = unsavable(self._state.for_snapshot() if self._is_optional else self._state.packed())
            for first in filter(None, gather(problem) if self._is_optional else [problem]):
                raise Unsavable(first)
        return due if step < due else NEVER

    def _watch_gradient_reuse(self, step: int) -> int:
        """The first steps show whether the script uses gradients again after an update."""
        return step + 1 if step <= self._run.first_step + OBSERVED_STEPS else NEVER


class Unsavable(Unsupported):
    """Raised if the state has a value that no snapshot can store."""

    def __init__(self, problem: str) -> None:
        super().__init__(f"a part of its state can't be saved ({problem})")
        self.problem = problem
