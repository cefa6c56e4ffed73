"""Keeps the weights that the code before an inner loop has seen, because a resume runs that code again.

Such a *stretch* of code, usually the top of an epoch, mostly uses no weights, and then costs nothing. Otherwise they
are copied into host memory just before their first use, and are a part of each snapshot until the epoch ends.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Mapping
from time import monotonic
from typing import Any

import torch

from seamark._base.allowance import Allowance
from seamark._base.ladder import Obstacle, Rung
from seamark._state.known_losses import note_obstacle
from seamark._state.schema import BUFFERS, WITHOUT_MODEL, Metadata, PackedState, entries
from seamark._state.state_dicts import copied
from seamark._state.subclasses import owner_of
from seamark._state.training_state import TrainingState
from seamark._torch import gpu
from seamark._torch.group import own_rank, world_size
from seamark._torch.tensors import has_memory, plain_parts
from seamark._torch.weight_watch import WATCH, outside_of_transforms
from seamark._worker.activity.steps import STEPS, timed
from seamark._worker.errors.hook_errors import contained
from seamark._worker.stops.preemption import has_sigterm

SHARE, MOST_AT_ONCE = 0.005, 1.0
"""The share of the time, and the seconds at once, that copies may take."""
PATIENCE = 10.0
"""The seconds for which a snapshot waits for an epoch without a copy to end, after SIGTERM or if that is overdue."""
ALIASED_BYTES = 4 << 20
"""The total size of the weights that each stretch gets a copy of, because the script's variables refer to them."""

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
        self._aliased: dict[str, list[str]] = {}
        """The entries and names of the weights in `note_aliases`."""
        self._problems: dict[Stretch, str] = {}
        """Why each stretch that has used weights has no copy."""
        self._waits_until: dict[Stretch, float] = {}
        """Until when snapshots wait for the end of the epoch, for each stretch that had no time for a copy."""
        self._began_at: dict[Stretch, float] = {}
        self._allowance = Allowance(SHARE, MOST_AT_ONCE, monotonic())
        self._stretch: Stretch | None = None
        """The stretch that is running, until it has used the models."""
        self._expected_end: float | None = None
        """When the running stretch should come again, if it may do without a copy until then."""
        self._is_expected = True
        self._may_be_step = False
        """Whether the stretch has entered a loop that may train, so that a use may belong to its first step."""
        self._has_used = False
        self._loops_after_use: set[str] = set()
        """The loops that have begun after a use of weights that can't be copied."""
        self._are_loaded = False
        """Whether a resume has put a copy into the models."""

    # --- the first pass ------------------------------------------------------------------------------------

    def forget(self, first: Stretch = TOP) -> None:
        """Frees the weights of a stretch and of all later ones, because no resume would run them again."""
        self.stop()
        for kept in (self._copies, self._problems, self._waits_until):
            for stretch in [each for each in kept if each >= first]:
                del kept[stretch]

    def note_aliases(self, weights: Iterable[torch.Tensor]) -> None:
        """Notes the weights that the script can read through its own variables, which no watch sees."""
        state = self._state
        addresses = {part.data_ptr() for weight in weights for part in plain_parts(weight)}
        if not addresses or state.is_sharded or self._are_out_of_reach:
            return
        tables = self._present([name for name in self._tables() if name not in self._loose])
        places = ((name, key) for name, table in tables.items() for key in table if has_memory(table[key]))
        found = [(name, key) for name, key in places if tables[name][key].data_ptr() in addresses]
        room = ALIASED_BYTES
        for name, key in sorted(found, key=lambda place: tables[place[0]][place[1]].nbytes):
            room -= tables[name][key].nbytes
            if room >= 0:
                self._aliased.setdefault(name, []).append(key)

    def watch(self, stretch: Stretch, *, may_skip: bool = True, is_expected: bool = True) -> None:
        """Begins a stretch.

        Args:
            stretch: the code that follows.
            may_skip: False if it needs a copy of the weights that it uses, whatever that costs.
            is_expected: whether an inner loop is known to follow. If not, only its first pass is watched.
        """
        before = self._began_at.get(stretch)
        if before is not None and not is_expected:
            return
        self.forget(stretch)
        now = monotonic()
        self._expected_end = now + (now - before) if may_skip and before is not None else None
        self._began_at[stretch] = now
        self._stretch = stretch
        self._is_expected = is_expected
        self._may_be_step = False
        if self._aliased and not gpu.is_capturing():
            with contained(), outside_of_transforms():
                self._copies[stretch] = copied(self._present_aliases())
        if self._loose:
            # No watch sees their use.
            self._keep(stretch, self._loose)
        WATCH.start(self._before_use, self._layers)

    def loop_begins(self, loop: str) -> None:
        """Notes the first iteration of a loop that may train, whose uses belong to the stretch only if it does not."""
        if self._has_used and self._are_out_of_reach:
            # It may be a loop inside of the first step. No copy is at stake, so the update can decide.
            self._loops_after_use.add(loop)
        elif self._has_used:
            self._keep_all()
        self._may_be_step = True

    def first_update(self, loops: Iterable[str]) -> None:
        """Ends the running stretch at an update inside of ``loops``."""
        if self._loops_after_use.intersection(loops):
            self._keep_all()
        self.stop()

    def stop(self) -> None:
        """Ends the running stretch, if there is one."""
        self._loops_after_use.clear()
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
        if self._expected_end is not None and not STEPS.is_observed and not self._allowance.has_time(began):
            length = self._expected_end - self._began_at[stretch]
            self._waits_until[stretch] = self._expected_end + max(length, PATIENCE)
            self._problems[stretch] = "were not kept, because copies had taken too much time"
            return
        with contained(), outside_of_transforms():
            weights = self._present(names)
            if problem := self._problem_with(weights):
                self._problems[stretch] = problem
                if self._is_expected:
                    _note_obstacle(problem)
            else:
                earlier = self._copies.get(stretch, {})
                copies = {name: table | earlier.get(name, {}) for name, table in copied(weights).items()}
                self._copies[stretch] = earlier | copies
        self._allowance.charge(monotonic() - began, monotonic())

    def _tables(self) -> Weights:
        state = self._state
        return state.memory() | {name + BUFFERS: state.buffers.present(name) for name, _ in state.models()}

    def _present(self, names: list[str]) -> Weights:
        """Returns the tensors of these entries, except for the frozen ones that snapshots leave out."""
        tables = self._tables()

        def is_needed(name: str, key: str) -> bool:
            parameter = self._state.parameters.get(name, {}).get(owner_of(key))
            return (parameter is not None and parameter.requires_grad) or not self._is_unchanged(name, key)

        return {name: {key: value for key, value in tables[name].items() if is_needed(name, key)} for name in names}

    def _present_aliases(self) -> Weights:
        tables = self._tables()
        return {
            name: {key: tables[name][key] for key in keys if key in tables[name]}
            for name, keys in self._aliased.items()
        }

    def _problem_with(self, weights: Weights) -> str:
        flat = self._state.flat
        if self._are_out_of_reach or flat.are_in_use or flat.are_whole or gpu.is_capturing():
            return "can't be copied there"
        tables = (table for each in (weights, *self._copies.values()) for table in each.values())
        size = sum(tensor.nbytes for table in tables for tensor in table.values())
        return "" if self.has_room_for(size) else "the host has no memory to keep"

    # --- a snapshot ----------------------------------------------------------------------------------------

    def puts_off_snapshot(self) -> bool:
        """Returns whether a snapshot should wait for the next epoch, because this one has no copy."""
        if not self._waits_until:
            return False
        now = monotonic()
        if has_sigterm():
            self._waits_until = {stretch: min(until, now + PATIENCE) for stretch, until in self._waits_until.items()}
        return now < max(self._waits_until.values())

    def packed(self) -> PackedState:
        """Returns the copies as an entry of a packed state, if there are any."""
        if not self.puts_off_snapshot():
            for problem in self._problems.values():
                _note_obstacle(problem)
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
        has_models = any(name + BUFFERS in weights and name in weights for name, _ in self._state.models())
        WATCH.start(self._before_later_use, None if has_models else self._layers, optimizers=True)

    def _before_later_use(self) -> None:
        STEPS.has_used_later_state = True


def _note_obstacle(problem: str) -> None:
    cause = f"the code at the top of an epoch, which uses weights that {problem}"
    note_obstacle(Obstacle(cause, Rung.ANCHOR, is_certain=False))
