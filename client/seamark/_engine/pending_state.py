"""Holds a restored snapshot or checkpoint until the script reaches the loop in which it was saved."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from typing import Any

from seamark._base.aborts import RunRefused
from seamark._base.shown_paths import shown_path
from seamark._engine.resumable_run import Found
from seamark._engine.training_run import TrainingRun
from seamark._state.first_weights import Stretch
from seamark._state.known_losses import note_lost
from seamark._state.loaders.batches import Batches, Epoch
from seamark._state.loaders.resizing import RESIZING
from seamark._state.loop_position import LoopPlace, unpacked_position
from seamark._state.random_numbers import put_back_random_numbers
from seamark._state.schema import Position, metadata
from seamark._state.settings import name_continuation
from seamark._state.tracked_state import TrackedState
from seamark._torch.group import on_all_ranks, own_rank, world_size
from seamark._worker.connection.notices import tell_if_alone, tell_user
from seamark._worker.errors.hook_errors import contained
from seamark._worker.errors.suspects import SUSPECTS

log = logging.getLogger("seamark.track")


class PendingState:
    """A saved state that has been found but not loaded yet. All ranks must construct it and call its methods together.

    Args:
        how_to_change: the sentence that says how to apply settings that the saved ones replace.
        how_to_restart: the clause that says how to discard a state that an earlier job has left, if any.
        options: the options of ``seamark run`` that ``how_to_change`` suggests.

    Attributes:
        saved: Seamark's metadata in the state.
        place: the loop position at which the state was saved. A state from ``call.live`` is assigned to the first loop.

    Raises:
        RestartAbort: the state does not fit the objects.
    """

    def __init__(
        self,
        found: Found,
        objects: TrackedState,
        run: TrainingRun,
        how_to_change: str,
        how_to_restart: str = "",
        options: tuple[str, ...] = (),
    ) -> None:
        self._step, self._state, source = found.step, found.state, found.source
        self.saved = metadata(self._state if isinstance(self._state, dict) else {})
        self._objects, self._has_weights = objects, False
        self._where = run.training.directory if source == "disk" else "the snapshot in host memory"
        if run.is_of_parent and run.parent:
            self._where = shown_path(run.parent[0])
        if not found.is_snapshot and "parts" not in self.saved:
            raise RunRefused(
                f"{self._where} has a checkpoint of step {self._step} that track() has not written: give track() a "
                "directory of its own"
            )
        objects.first_weights.load(self.saved)
        if "levels" in self.saved:
            self._state = objects.unchanged.put_into(self._state, self._where)
        objects.check_fit(self._state, self._where)
        self.place = LoopPlace(*self.saved.get("place", (1,)))
        if own_rank() or run.is_of_parent:
            return
        if run.continues_earlier_run:
            wanted = objects.state.settings.first
            saved = self.saved.get("first_settings", {})
            # The verdict names the step, and ``how_to_restart`` the directory.
            origin = "an earlier job's state" if how_to_restart else f"the state in {self._where}"
            name_continuation(origin, wanted, saved, how_to_change, how_to_restart, options)
        else:
            tell_if_alone(f"step {self._step}: restored from {self._where}", log)

    def pass_loop(self, stretch: Stretch | None = None) -> None:
        """Loads the weights for the code after a finished loop, which is skipped. In an epoch, that is ``stretch``."""
        self.go_back_to(None)
        self.begin_rerun(stretch)
        if stretch is None and own_rank() == 0:
            tell_user(
                "the training resumes in a later loop. The earlier loops are skipped, and the code after them runs "
                "again with the restored, later weights. For epochs, write: for epoch in state.epochs(N)"
            )

    def go_back_to(self, moment: Mapping[str, Any] | None) -> None:
        """Prepares for code that runs again before the loop resumes.

        Loads the snapshot's weights, and rewinds the state's small values to ``moment``, if given.
        """
        if not self._has_weights:
            self._has_weights = True
            self._objects.preview(self._state)
        if moment:
            self._objects.go_back(moment, self._state)

    def begin_rerun(self, stretch: Stretch | None) -> None:
        """Loads the weights that ``stretch`` has used the first time. Call it after the other preparations.

        None stands for code whose weights are never kept, such as a step.
        """
        self._objects.begin_rerun(stretch, self._state)

    def go_back_to_variables(self, small: Mapping[str, Any]) -> None:
        """Prepares for code that runs again before the loop resumes.

        Loads the snapshot's weights like `go_back_to`, but rewinds only the variables in ``small``, a result of
        ``Variables.small``.
        """
        self.go_back_to(None)
        if self._objects.variables:
            self._objects.variables.go_back(small, self._state)

    def go_back_to_start(self) -> None:
        """Rewinds the variables for the outermost loop's first iteration, for which no ``moment`` is saved."""
        if self._objects.variables and self.saved["generators"][:2] == (own_rank(), world_size()):
            self._objects.variables.go_back_to_start(self._state)

    def preview_variables(self) -> None:
        """Restores the script's variables, without communicating with other ranks."""
        if self._objects.variables:
            self._objects.variables.preview(self._state)

    def go_to_batch[Batch](self, epoch: Epoch[Batch], call: str) -> list[Batch]:
        """Fast-forwards a loader. Returns a list with the interrupted step's batch, if it must be yielded again."""
        position = self.position_in(epoch.loader, call)
        return epoch.go_before_last(position, on_all_ranks) if position else []

    def position_in(self, loader: object, call: str) -> Position | None:
        """Returns the position of ``loader`` in the interrupted epoch for the current ranks, or None if not saved."""
        packed = self.saved.get("position_in_the_epoch")
        return unpacked_position(packed, loader, repeats=1, call=call) if packed else None

    def load(self, loaders: Sequence[Batches[Any]] = ()) -> None:
        """Restores the tracked objects, the positions of the ``state.data`` loaders, and the RNG state."""
        # call.live() saves the positions of all ranks.
        _, by_rank = self.saved.get("positions") or (0, [[]])
        saved = self.saved.get("own_positions") or by_rank[own_rank() % len(by_rank)]
        if len(saved) < len(loaders):
            note_lost("the position of a loader of state.data()")
            tell_user(
                f"the state of step {self._step} has no position for a loader of state.data(), so that loader starts "
                "from its first batch"
            )
        for batches, position in zip(loaders, saved, strict=False):
            batches.go_to(unpacked_position(position, batches.loader, repeats=0, call="state.data()"), on_all_ranks)
        self._objects.load(self._state, self._where)
        rank, ranks, generators = self.saved.get("generators", (0, world_size(), None))
        if (rank, ranks) == (own_rank(), world_size()):
            self._check()
        if self._objects.variables:
            self._objects.variables.clocks.load(self.saved.get("variables", {}).get("clocks", ()))
            RESIZING.convert_counters(self._objects.variables.baseline)
        # A further rank keeps those that the script has seeded, or it would draw the same numbers as another.
        if generators and own_rank() < ranks:
            put_back_random_numbers(generators)
        if ranks != world_size() and own_rank() == 0:
            tell_user(
                f"the state of {ranks} ranks is resharded across {world_size()} now, so from step {self._step} on the "
                "result differs from that of an undisturbed run"
            )

    def _check(self) -> None:
        with contained():
            SUSPECTS.add_lost(
                self._objects.not_restored(self._state),
                f"after the restore of step {self._step}, the value differs from the snapshot. Create the object "
                "before the loop, and let load_state_dict() restore all that state_dict() returns",
            )
