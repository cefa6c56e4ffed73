"""The adapter behind the functions ``fit`` and ``train``, whose runs also continue from a framework's checkpoints."""

from __future__ import annotations

from pathlib import Path

from seamark._auto.trainers.adapter import TrainerAdapter
from seamark._auto.trainers.own_checkpoints.first_checkpoint import check_first_checkpoint
from seamark._base.shown_paths import shown_path
from seamark._engine.final_state import drop_if_newest
from seamark._engine.save_schedule import SaveSchedule
from seamark._torch.group import barrier, own_rank
from seamark._worker.connection.notices import report_found, report_save, tell_user


class ContinuingAdapter(TrainerAdapter):
    """A `TrainerAdapter` whose run can be extended after its end, and resumes even if it can't have snapshots.

    Both need the framework's own checkpoints. Construct it on all ranks.

    Args:
        named: the directory that the script has named for them.
        length: the trainer's limits, such as the number of epochs, as text.
        schedule: as for `TrainerAdapter`.

    Attributes:
        checkpoints: the directory of the framework's checkpoints. The first run of a job that names a directory uses
            it, and later ones use ``training-2``, ``training-3`` and so on inside it.
        has_state: whether Seamark has a state of this run.
    """

    is_called_by_script = True

    def __init__(self, named: Path, length: str, schedule: SaveSchedule | None = None) -> None:
        super().__init__(named, schedule=schedule)
        earlier_uses = self.run.training.earlier_uses
        self.checkpoints = named / f"training-{earlier_uses + 1}" if earlier_uses else named
        self._length = length
        self._end_note = f"end of training {earlier_uses + 1}"
        # A run that never reaches `begin` has to count too.
        self.run.meet(None)
        self._adopt_ended()
        if not self.has_begun:
            self._drop_end_of_other_length()
        self.has_state = self.run.has_state()

    def _drop_end_of_other_length(self) -> None:
        """Deletes the final state that a failed job has left, if it would keep a longer run from making any step."""
        step, length = self.recorded.notes.get(self._end_note) or (0, self._length)
        if own_rank() == 0 and length != self._length:
            drop_if_newest(self.directory, step)
        barrier()

    @property
    def has_final_checkpoint(self) -> bool:
        """Whether the run has ended in this job, and the framework has saved that end. Ask it on rank 0."""
        return self.run.training.has_ended and bool(self.recorded.notes.get(self._end_note))

    def check_start(self, newest: Path | None, given: object, argument: str) -> None:
        """Raises a ValueError if the run would ignore the checkpoint ``given``. Call it on rank 0.

        Args:
            newest: the latest of the framework's checkpoints.
            given: the checkpoint that the script passes, if any.
            argument: the name under which it does.
        """
        source = newest or (Path(self.directory) if self.has_state else None)
        check_first_checkpoint(self.checkpoints, source, given, argument, restarted=self.run.call.restarts > 0)

    def tell_of_continuing(self, step: int, checkpoint: Path) -> None:
        """Tells the user from which of the framework's checkpoints training resumes."""
        if own_rank() == 0:
            report_found(checkpoint.parent, step)
            tell_user(f"the training continues after step {step}, from {shown_path(checkpoint)}")

    def report_checkpoint(self, step: int) -> None:
        """Reports that the framework has saved ``step``, which a run without snapshots counts as its progress."""
        self.run.call.saved(step)
        if own_rank() == 0:
            report_save(self.checkpoints, step)

    def finish(self, *, has_checkpoint: bool) -> None:
        """Records that the trainer has returned. ``has_checkpoint`` says whether the framework has saved its end."""
        if own_rank() == 0:
            self.recorded.note(self._end_note, (self.run.step, self._length) if has_checkpoint else None)
        self.run.training.mark(self.run.step, has_ended=True)
        self._note_end(has_ended=True)
