"""Keeps the weights that the code before an inner loop has seen, because a resume runs that code again.

Such a *stretch* of code, usually the top of an epoch, mostly uses no weights, and then costs nothing. Otherwise they
are copied into host memory just before their first use, and are a part of each snapshot until the epoch ends.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping
from time import monotonic
from typing import Any

import torch

from seamark._base.allowance import Allowance
from seamark._base.ladder import Obstacle, Rung
from seamark._state.known_losses import note_obstacle
from seamark._state.schema import BUFFERS, WITHOUT_MODEL, Metadata, PackedState, entries
from seamark._state.state_dicts import copied
from seamark._state.training_state import TrainingState
from seamark._torch import gpu
from seamark._torch.group import own_rank, world_size
from seamark._torch.weight_watch import WATCH, outside_of_transforms
from seamark._worker.activity.steps import STEPS, timed
from seamark._worker.errors.hook_errors import contained

SHARE, MOST_AT_ONCE = 0.005, 1.0
"""The share of the time, and the seconds at once, that copies may take in short epochs."""
SHORT_EPOCH = 5.0
"""The seconds for which snapshots may wait for the next epoch, to spare a copy."""

Stretch = tuple[int, int]
"""The number of training loops around a stretch, less one, and of the inner ones that have ended before it."""
Weights = dict[str, dict[str, torch.Tensor]]
"""Entries of a packed state, with parameters and buffers."""

TOP: Stretch = (0, 0)


class FirstWeights:
    """The weights that this rank's stretches of the running epoch have used.

    Args:
        state: the run's objects.
        left_out: the ids of the parameters that ``state`` leaves to another object, or to the script.
        is_unchanged: returns whether a new process has the frozen tensor with this entry and name anyway.

    Attributes:
        has_room_for: returns whether the host can spare so many bytes, beside the state and in each snapshot.
    """

    def __init__(
        self, state: TrainingState, left_out: Container[int], is_unchanged: Callable[[str, str], bool]
    ) -> None:
        self._state = state
        self.has_room_for: Callable[[int], bool] = lambda size: True
        self._is_unchanged = is_unchanged
        models = [model for _, model in state.models()]
        self._layers = {id(layer) for model in models for layer in model.modules()}
        parameters = (each for model in models for each in model.parameters())
        self._are_out_of_reach = any(each.requires_grad and id(each) in left_out for each in parameters)
        self._loose = [name for name in state.parameters if name.endswith(WITHOUT_MODEL)]
        self._copies: dict[Stretch, Weights] = {}
        self._skipped_at: dict[Stretch, float] = {}
        """When each stretch began that has used weights, but whose short epoch was not worth a copy."""
        self._began_at: dict[Stretch, float] = {}
        self._allowance = Allowance(SHARE, MOST_AT_ONCE, monotonic())
        self._stretch: Stretch | None = None
        """The stretch that is running, until it has used the models."""
        self._is_short = False
        self._may_be_step = False
        """Whether the stretch has entered a loop that may train, so that a use may belong to its first step."""
        self._has_used = False
        self._are_loaded = False
        """Whether a resume has put a copy into the models."""

    # --- the first pass ------------------------------------------------------------------------------------

    def forget(self, first: Stretch = TOP) -> None:
        """Frees the weights of a stretch and of all later ones, because no resume would run them again."""
        self.stop()
        for kept in (self._copies, self._skipped_at):
            for stretch in [each for each in kept if each >= first]:
                del kept[stretch]

    def watch(self, stretch: Stretch, *, may_skip: bool = True) -> None:
        """Begins a stretch. Without ``may_skip``, it gets a copy of the weights that it uses whatever that costs."""
        self.forget(stretch)
        now = monotonic()
        self._is_short = may_skip and now - self._began_at.get(stretch, -SHORT_EPOCH) < SHORT_EPOCH
        self._began_at[stretch] = now
        self._stretch = stretch
        self._may_be_step = False
        if self._loose:
            # No watch sees their use.
            self._keep(stretch, self._loose)
        WATCH.start(self._before_use, self._layers)

    def loop_begins(self) -> None:
        """Notes the first iteration of a loop that may train, whose uses belong to the stretch only if it does not."""
        if self._has_used:
            self._keep_all()
        self._may_be_step = True

    def stop(self) -> None:
        """Ends the running stretch, if there is one. Call it at the first update."""
        self._stretch = None
        self._has_used = False
        WATCH.stop()

    def _before_use(self) -> None:
        self._has_used = True
        if not self._may_be_step:
            self._keep_all()

    def _keep_all(self) -> None:
        stretch = self._stretch
        self._stretch = None
        if stretch is not None:
            models = [name for name, _ in self._state.models()]
            self._keep(stretch, [*models, *(name + BUFFERS for name in models)])

    @timed
    def _keep(self, stretch: Stretch, names: list[str]) -> None:
        began = monotonic()
        # A step that is observed is close to a snapshot, or one that SIGTERM waits for.
        if self._is_short and not STEPS.is_observed and not self._allowance.has_time(began):
            self._skipped_at[stretch] = began
            return
        with contained(), outside_of_transforms():
            weights = self._present(names)
            if problem := self._problem_with(weights):
                _note_obstacle(problem)
            else:
                self._copies[stretch] = self._copies.get(stretch, {}) | copied(weights)
        self._allowance.charge(monotonic() - began, monotonic())

    def _tables(self) -> Weights:
        state = self._state
        return state.memory() | {name + BUFFERS: state.buffers.present(name) for name, _ in state.models()}

    def _present(self, names: list[str]) -> Weights:
        """Returns the tensors of these entries, except for the frozen ones that snapshots leave out."""
        tables = self._tables()

        def is_needed(name: str, key: str) -> bool:
            parameter = self._state.parameters.get(name, {}).get(key)
            return (parameter is not None and parameter.requires_grad) or not self._is_unchanged(name, key)

        return {name: {key: value for key, value in tables[name].items() if is_needed(name, key)} for name in names}

    def _problem_with(self, weights: Weights) -> str:
        flat = self._state.flat
        if self._are_out_of_reach or flat.are_in_use or flat.are_whole or gpu.is_capturing():
            return "can't be copied there"
        tables = (table for each in (weights, *self._copies.values()) for table in each.values())
        size = sum(tensor.nbytes for table in tables for tensor in table.values())
        return "" if self.has_room_for(size) else "the host has no memory to keep"

    # --- a snapshot ----------------------------------------------------------------------------------------

    @property
    def delay_snapshot(self) -> bool:
        """Whether a snapshot should wait for the next epoch, because this one has no copy and will end soon."""
        return any(monotonic() - at < 2 * SHORT_EPOCH for at in self._skipped_at.values())

    def packed(self) -> PackedState:
        """Returns the copies as an entry of a packed state, if there are any."""
        if self._skipped_at and not self.delay_snapshot:
            _note_obstacle("were not kept, because the epoch was expected to be short")
        copies = [(*stretch, weights) for stretch, weights in self._copies.items()]
        return entries(first_weights=copies) if copies else {}

    # --- a resume ------------------------------------------------------------------------------------------

    def load(self, own: Metadata) -> None:
        """Takes over the copies in a saved state. Call it while the models have their initial values."""
        if self._state.is_sharded and own.get("generators", ())[:2] != (own_rank(), world_size()):
            return
        self._copies = {(depth, ended): weights for depth, ended, weights in own.get("first_weights", ())}
        initial, unchanged = self._tables(), own.get("unchanged", {})
        for name, table in (item for weights in self._copies.values() for item in weights.items()):
            # The epoch has begun to train these frozen tensors.
            thawed = initial.get(name, {}).keys() - table.keys() - unchanged.get(name, {}).keys()
            table.update({key: copied(initial[name][key]) for key in thawed if self._is_unchanged(name, key)})

    def put_back(self, stretch: Stretch | None, later: Mapping[str, Any]) -> None:
        """Loads the weights of a stretch that is about to run again. If it has none, it gets those in ``later``.

        From then on, ``STEPS.has_used_later_state`` shows whether the code uses values that it did not have at first.
        """
        weights = self._copies.get(stretch, {}) if stretch else {}
        if weights or self._are_loaded:
            whole = {name: later[name] | weights.get(name, {}) for name in self._tables()}
            self._state.load_models(whole, {name: whole[name + BUFFERS] for name, _ in self._state.models()})
        self._are_loaded = bool(weights)
        has_models = any(name not in self._loose for name in weights)
        WATCH.start(self._before_later_use, None if has_models else self._layers, optimizers=True)

    def _before_later_use(self) -> None:
        STEPS.has_used_later_state = True


def _note_obstacle(problem: str) -> None:
    cause = f"the code at the top of an epoch, which uses weights that {problem}"
    note_obstacle(Obstacle(cause, Rung.ANCHOR, is_certain=False))
