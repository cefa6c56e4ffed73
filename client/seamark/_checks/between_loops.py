"""Checks how the code outside ``live.steps`` loops, which runs again after each failure, affects training."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from seamark._checks.commits import ChangeOutsideCommit
from seamark._checks.loop_source import ForStatement
from seamark._checks.untracked import name_what_begins_anew
from seamark._state.training_state import TrainingState
from seamark._torch.group import gather
from seamark._worker.connection.notices import tell_user


class IdleParameters:
    """Detects parameter changes while no loop is running: after ``call.live``, and after the last step."""

    def __init__(self, state: TrainingState) -> None:
        self._state = state
        self.checksums = state.checksums()
        self._types = [parameter.dtype for parameter in state.all_parameters()]

    def changed(self) -> dict[str, int]:
        """Returns the new checksums of the changed parameters. Dtype conversions are safe to repeat and are ignored."""
        same_type = (
            parameter.dtype == before
            for parameter, before in zip(self._state.all_parameters(), self._types, strict=True)
        )
        now = zip(self._state.checksums().items(), same_type, strict=True)
        return {name: value for (name, value), is_compared in now if is_compared and value != self.checksums[name]}

    def check(self, step: int, raise_if_interrupted: Callable[[], None]) -> None:
        """Ends the job if the script has changed a parameter. All ranks call this together."""
        changed = self.changed()
        # An aborted broadcast of DDP leaves wrong values, which are not the script's fault.
        raise_if_interrupted()
        if not any(gather(bool(changed))):
            return
        # DDP gives all ranks the values of one of them.
        told = gather(self.checksums)
        own = [name for name, value in changed.items() if all(rank.get(name) != value for rank in told)]
        for name in next(filter(None, gather(own[:1])), ()):
            raise ChangeOutsideCommit(
                f"{name} was changed between call.live() and step {step}. After a failure that code runs again, and "
                "would change the trained weights: load or initialise weights in build(), and pass later changes to "
                "live.commit()"
            )


class RepeatedSetup:
    """Warns about side effects of rerunning the wrapped function from the top while training resumes at a later step.

    Args:
        state: the training state.
        step: the next step.
        is_first_of_run: whether the job loaded this step from a checkpoint, and has not committed a later one.
        has_ended_step: whether the code after the last commit has run on all ranks.
    """

    def __init__(self, state: TrainingState, step: int, *, is_first_of_run: bool, has_ended_step: bool) -> None:
        self._state = state
        self._step = step
        self.is_first_of_run = is_first_of_run
        self._has_ended_step = has_ended_step
        self._has_passed_a_loop = False

    def name_losses(self, until: int, loop: ForStatement, variables: Mapping[str, Any]) -> None:
        """Warns about skipped code and unrestored variables when the function reaches ``live.steps(until)``."""
        if self._step > until and not self._has_passed_a_loop:
            self._has_passed_a_loop = True
            tell_user(
                f"the restored state is from step {self._step}, later than the end of live.steps({until}): that loop "
                "is skipped, and the code after it runs with the later weights"
            )
        elif self._step == until and self.is_first_of_run:
            tell_user(f"live.steps({until}) is skipped, because the saved run has already reached that step")
        if self._step <= until and not self._has_ended_step and loop.has_code_after_commit:
            tell_user(
                "after an interruption, the code after live.commit() is not repeated, and may not have run in one "
                "step. If it evaluates, saves or stops training, move it to the start of the step"
            )
        name_what_begins_anew(loop, variables, self._state)
