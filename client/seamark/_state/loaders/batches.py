"""Iterates over a rank's batches across epochs, and saves and restores the position.

A restored position is verified: the loader must yield the last batches before it again, and these are compared with the
originals. The fast methods are tried first: the loader's own ``state_dict``, or skipping indices (``passes``).
"""

from __future__ import annotations

import copy
import functools
import operator
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import Any

import torch
from torch.utils.data import IterableDataset

from seamark._state.known_losses import note_lost
from seamark._state.loaders import replay
from seamark._state.loaders.batch_digest import TracedBatch, digest_of_batch
from seamark._state.loaders.counters import counters_of, note_first_numbers, put_back_counters
from seamark._state.loaders.passes import Passes
from seamark._state.loaders.process_loaders import watch_loaders
from seamark._state.loaders.repeatability import Load, Variation, variation_of
from seamark._state.loaders.resizing import RESIZING
from seamark._state.loaders.samples import after_same_samples
from seamark._state.loaders.side_effects import SideEffects
from seamark._state.loaders.traced_batches import note_batch
from seamark._state.loaders.wrappers import WITHOUT_DRAWS, is_without_draws, sources_of_cycles, unwrapped
from seamark._state.random_numbers import (
    drawn_from,
    get_random_numbers,
    mixed_seed,
    own_random_numbers,
    put_back_random_numbers,
)
from seamark._state.schema import Position
from seamark._state.variables.kinds import attributes_of
from seamark._torch.data_loader import watcher_of
from seamark._worker.activity.steps import STEPS
from seamark._worker.connection.notices import tell_user
from seamark._worker.errors.suspects import SUSPECTS

COMPARED = 4
"""The minimum number of batches replayed for verification between a loader's saved state and the target position."""


class Batches[Batch]:
    """A resumable iterator over a loader's batches across epochs, returned by `Tracked.data` and `Live.data`.

    Args:
        loader: a DataLoader, or any other iterable. It resumes immediately if its dataset is map-style or its
            ``state_dict`` restores its order. Otherwise the epoch's earlier batches are loaded again.
        position: where to begin; None for the first batch.
        seed: together with the rank, determines the RNG state for loading each batch. None disables reseeding.
        rank: this rank.
        on_all_ranks: as in `go_to`.
        call: the function that the script has called, for messages.
    """

    names_resizing = True
    """Whether `go_to` tells the user that it has converted the position to another batch size."""
    restore_data: Callable[[], object] | None = None
    """Gives the dataset its saved state. `go_to` calls it once, if the batches differ without it."""
    lost = ""
    """What `go_to` could not restore, as a noun phrase."""
    _resized: Position | None = None
    """The result of that conversion, if the latest `go_to` has made one."""
    _has_same_indices = False
    """Whether the latest fast-forwarding has reached its batch, with the same indices as far as samplers give any."""
    _is_last_unused = False
    """Whether the samples of the last batch before the wanted position are still to be used."""

    def __init__(
        self,
        loader: Iterable[Batch],
        position: Position | None,
        seed: int | None,
        rank: int,
        on_all_ranks: Callable[[bool], bool] = bool,
        call: str = "live.data()",
    ) -> None:
        watch_loaders()
        self.call = call
        self._loader = loader
        self._seed = seed
        self._rank = rank
        self._generator = _generator_of(loader)
        self._noted = Position()
        """The position, without the batches that `_taken` has counted since."""
        self._taken = 0
        self._fetch_alone: Callable[[], Batch] | None = None
        """Returns the next batch, if a batch far from a snapshot needs nothing but to be counted."""
        self._batches: Iterator[Batch] | None = None
        self._passes = self._new_passes()
        self._seconds = 0.0
        """The time that this rank has waited for the batches of the epoch."""
        self._later_state: Callable[[], object] | None = None
        self._step, self._serves_each_step = STEPS.ended, False
        self._traced = 0, TracedBatch()
        """The number and the digest of the latest batch that was fetched for a traced step."""
        self._is_plain = False
        """Whether the loader skips to its position, so that only the RNG states of its last batches matter."""
        self._wraps_builtin = False
        """Whether the iterator only passes on the items of one that can't draw random numbers, as of a range."""
        self._needs_later_state = False
        self._side_effects: SideEffects | None = None
        self._undoes_side_effects = False
        self._before_state: SideEffects | None = None
        """The loader's attributes from before it has loaded a state, while `go_to` may have to try without one."""
        self._is_from_state = False
        """Whether the epoch's passes have begun at a loaded state, and so can't stand for the epoch's beginning."""
        self._keeps_batches = False
        """Whether the iterable caches and repeats earlier batches, which must then be reloaded identically."""
        self._has_other_kept_batches = False
        if position is not None:
            self.go_to(position, on_all_ranks)

    def go_to(self, position: Position, on_all_ranks: Callable[[bool], bool]) -> None:
        """Moves the loader to ``position``.

        Args:
            position: a value returned by `position`.
            on_all_ranks: returns whether its argument is true on all ranks. All ranks must restore their positions by
                the same method, because a loader may run collectives.
        """
        if self._generator is not None and position.generator is None:
            position = position._replace(generator=self._generator.initial_seed() % 2**63)
        STEPS.is_observed = True
        self._position = position._replace(taken=self._position.taken, draws={}, digests={})
        before = get_random_numbers() if self._seed is None else None
        self._resized = None
        if self._return_to(position, on_all_ranks):
            position = self._with_own_records() if self._resized else position
            self._position = self._position._replace(draws=position.draws, digests=position.digests)
            if self._has_other_kept_batches:
                self._note_lost(f"the random numbers of the batches that {self._name} keeps and repeats")
        self._before_state = None
        if before:
            put_back_random_numbers(before)

    @property
    def _position(self) -> Position:
        noted, taken = self._noted, self._taken
        return noted if taken == noted.taken else noted._replace(taken=taken, total=noted.total + taken - noted.taken)

    @_position.setter
    def _position(self, position: Position) -> None:
        self._noted, self._taken, self._fetch_alone = position, position.taken, None

    @property
    def epoch(self) -> int:
        """The epoch of the last batch, counted from 0."""
        return self._position.epoch

    @property
    def loader(self) -> Iterable[Batch]:
        """The wrapped loader, as it was passed in."""
        return self._loader

    def __iter__(self) -> Batches[Batch]:
        return self

    def __next__(self) -> Batch:
        try:
            return self._next_in_epoch()
        except StopIteration:
            if not self._position.taken:
                raise ValueError(f"{self._loader!r} gives no batches") from None
        before = self._position
        self._position = Position(
            before.epoch + 1, 0, before.total, generator=before.generator, rank=before.rank, division=before.division
        )
        self._batches, self._passes, self._seconds = None, Passes(), 0.0
        self._is_from_state = False
        return next(self)

    def skip(self, count: int) -> None:
        """Loads and discards the next ``count`` batches."""
        progress = replay.ReplayProgress(lambda: self._name, count)
        for taken in range(count):
            next(self)
            progress.after(taken + 1)

    def position(self) -> Position:
        """Returns the position of the next batch, which `go_to` can restore."""
        self._keep_state()
        if not self._passes.are_skipping and not _has_state(self._loader):
            seconds = max([self._loading_seconds(), *(found.busy_seconds for found in self._passes)])
            replay.announce(self._name, seconds)
        return self._position if self._is_from_state else self._position._replace(passes=self._passes.packed())

    def _loading_seconds(self) -> float:
        """Returns the time that this rank would wait for the batches of the epoch again."""
        return self._seconds

    def _keep_state(self) -> None:
        taken, states = self._position.taken, self._position.states
        latest = max(states, default=0)
        if self._batches is not None and _has_state(self._loader) and (not latest or taken >= latest + COMPARED):
            kept = {count: state for count, state in states.items() if count in (0, latest)}
            self._position = self._position._replace(states={**kept, taken: self._state()})

    def _new_passes(self) -> Passes:
        return Passes()

    def _state(self) -> Any:
        # The loader may go on changing what it has returned.
        return copy.deepcopy(self._loader.state_dict())  # type: ignore[attr-defined]

    @property
    def _inner(self) -> object:
        """The script's iterable, unwrapped if the loader is a Seamark proxy."""
        is_seamarks = type(self._loader).__module__.startswith("seamark.")
        return getattr(self._loader, "value", self._loader) if is_seamarks else self._loader

    @property
    def _stateful_loader(self) -> object:
        """The object whose ``load_state_dict`` the loader passes on."""
        return getattr(self._loader.load_state_dict, "__self__", None)  # type: ignore[attr-defined]

    @property
    def _name(self) -> str:
        own = type(getattr(self._loader, "dataset", self._inner)).__name__
        return f"the loader of {next((found.dataset_name for found in self._passes), own)} in {self.call}"

    # --- fast-forwarding -----------------------------------------------------------------------------------

    def _return_to(self, wanted: Position, on_all_ranks: Callable[[bool], bool]) -> bool:
        """Restores a position by the fastest method that reproduces the batches.

        If the batches still differ after all methods, notes the loss and returns False.
        """
        states, has_state = wanted.states, _has_state(self._loader) and wanted.taken > 0
        near = max((count for count in states if count <= wanted.taken - COMPARED), default=min(states, default=0))
        self._keeps_batches |= wanted.keeps_batches
        may_skip = bool(wanted.passes) and not near and not self._keeps_batches
        reaches = functools.partial(self._reaches, wanted)
        is_same = reaches(wanted.taken, (near, states[near] if near else None), skips=may_skip)
        if on_all_ranks(is_same):
            return True
        self._keeps_batches |= self._passes.are_kept
        if self._later_state and on_all_ranks(self._can_begin_again() and not has_state and not wanted.passes):
            # The batches may come from what the weights have produced, as those of a rollout buffer do.
            self._later_state()
            is_same = reaches(wanted.taken, (0, None))
            if on_all_ranks(is_same):
                return True
        has_choice, name = (has_state or self._passes.has_skipped) and self._can_begin_again(), self._name
        is_needed = near > 0 or not is_same
        # A loader may still have the state that it got above, and then needs that of the epoch's begin.
        for state, is_tried in ((None, has_choice), (states.get(0), has_state)):
            # If the first batch differs already, it is not worth the time to load the others.
            stages = (min(1, wanted.taken), (0, state)), (wanted.taken, None)
            if all(on_all_ranks(reaches(*stage) if is_tried else is_same) for stage in stages):
                if has_choice and is_needed:
                    why = "its state does not restore its batches" if near else "its batches depend on the earlier ones"
                    tell_user(f"after each restart, {name} takes the time to load its epoch again, because {why}")
                return True
        if (restore := self.restore_data) and on_all_ranks(self._can_begin_again()):
            # A callback may have shuffled or resampled the dataset in an earlier epoch, which is not repeated.
            self.restore_data = None
            self._unload_state()
            restore()
            return self._return_to(wanted, on_all_ranks)
        variation = Variation.UNEXPLAINED
        if on_all_ranks(self._can_begin_again() and wanted.taken > 0):
            load = functools.partial(self._load_first, wanted)
            variation = variation_of(load, has_workers=any(found.workers.count for found in self._passes))
            has_choice = True
        if has_choice:
            skips = may_skip and not self._keeps_batches
            is_same = reaches(wanted.taken, (near, states.get(near)), skips=skips, is_last=True)
        if not is_same and not self._is_harmless(variation, wanted):
            self._note_lost(f"the position of {name}")
        return False

    def _note_lost(self, what: str) -> None:
        self.lost = what
        note_lost(what)

    def _load_first(self, wanted: Position) -> Load:
        STEPS.is_traced = True
        self._reaches(wanted, 1, (0, wanted.states.get(0)))
        has_new_workers = any(found.workers.count and not found.is_persistent for found in self._passes)
        return Load(self._position.digests.get(1, 0), self._traced[1].digest, has_new_workers)

    def _is_harmless(self, variation: Variation, wanted: Position) -> bool:
        """Whether a right run may have got these other batches too. The repeated steps then judge the resume."""
        # At the start of an epoch, another order repeats no sample.
        if variation is Variation.UNSEEDED and (self._has_same_indices or wanted.taken == 1):
            SUSPECTS.add_unseeded(self._name)
            return True
        is_rounded = SUSPECTS.is_other_machine and self._traced[1].has_floats
        may_be_simulated = bool(SUSPECTS.simulators)
        return self._has_same_indices and (variation is Variation.STAMPS or is_rounded or may_be_simulated)

    def _reaches(
        self, wanted: Position, until: int, start: tuple[int, Any] | None, *, skips: bool = False, is_last: bool = False
    ) -> bool:
        """Rewinds to ``start``, if given, and advances to batch ``until``. Returns whether the batches match."""
        try:
            if start is not None:
                self._rewind(*start, wanted, skips=skips)
            return self._advance(until, wanted)
        except Exception:
            if self._later_state and not self._needs_later_state and self._can_begin_again():
                self._needs_later_state = True
                return self._reaches(wanted, until, start or (0, None), skips=skips, is_last=is_last)
            if self._side_effects and not self._undoes_side_effects and self._can_begin_again():
                self._undoes_side_effects = True
                return self._reaches(wanted, until, start or (0, None), skips=skips, is_last=is_last)
            # Some loaders can't load each of their own states, and some wrappers can't use a batch twice.
            has_choice = (_has_state(self._loader) and wanted.taken > 0) or self._passes.has_skipped
            if is_last or not has_choice or not self._can_begin_again():
                raise
            return False

    def _can_begin_again(self) -> bool:
        if not all(found.can_begin_again for found in self._passes):
            return False
        return getattr(self._loader, "can_begin_again", not isinstance(self._loader, Iterator)) is True

    def _rewind(self, taken: int, state: Any, wanted: Position, *, skips: bool) -> None:
        """Loads the ``state`` that the loader had after ``taken`` batches. With None, the epoch starts over."""
        if self._can_begin_again():
            self._batches, self._passes, self._position = None, self._new_passes(), self._position._replace(taken=taken)
        self._passes.go_back_to(None if taken else wanted.passes, skips=skips)
        self._is_from_state = bool(taken)
        self._unload_state()
        if state is not None:
            self._load_state(state)
        elif not wanted.passes:
            self._start_persistent_workers()

    def _load_state(self, state: Any) -> None:
        # The state may prove inexact. The next try must then find the loader as it is now.
        self._before_state = SideEffects.of_loader(self._stateful_loader)
        note_first_numbers(self._loader)
        note_first_numbers(self._stateful_loader)
        self._loader.load_state_dict(copy.deepcopy(state))  # type: ignore[attr-defined]

    def _unload_state(self) -> None:
        if self._before_state is not None:
            self._before_state.undo()
            self._before_state = None

    def _advance(self, until: int, wanted: Position) -> bool:
        """Discards batches until ``until`` are consumed in this epoch. Returns whether they match the originals."""
        is_same, progress = self._taken <= until, replay.ReplayProgress(lambda: self._name, wanted.taken)
        # Only these need a closer look, and the two last ones tell a pass how far its wrapper loads ahead.
        notable = sorted({1, until - 1, until, *wanted.draws, *wanted.digests})
        if wanted.passes and not until:
            # A pass has drawn its seed and may have shuffled, even if no batch was taken from it yet.
            with self._passes.taking():
                self._open()
        try:
            while not (resized := self._resize(until, wanted)) and (taken := self._position.taken) < until:
                if taken and self._batches is not None and (self._seed is None or self._passes.are_skipping):
                    self._pass_over(next(count for count in notable if count > taken) - 1, progress)
                draws = wanted.draws.get(self._position.taken + 1, {})
                if self._keeps_batches and self._position.taken + 1 == _first_after_lost_draws(wanted):
                    # If the steps have drawn between the earlier batches, these have got other numbers now.
                    self._has_other_kept_batches = bool(drawn_from(draws))
                put_back_random_numbers(draws)
                self._undo_side_effects()
                self._next_in_epoch()
                progress.after(taken := self._position.taken)
                if taken == 1 and self._later_state and self._needs_later_state:
                    self._later_state()
                is_real = taken == until or not (self._passes.has_skipped or self._passes.has_begun_again)
                # A long run of passes begins with one whose generators are not saved.
                if is_real and (taken == until or not wanted.passes or 0 in wanted.passes[1]):
                    is_same = is_same and wanted.digests.get(taken) in (None, self._position.digests[taken])
            if resized:
                return self._advance(resized.taken, resized)
        except StopIteration:
            is_same = not wanted.digests
        has_arrived = until < wanted.taken or self._passes.arrive()
        self._has_same_indices = has_arrived and self._taken == until
        self._position = self._position._replace(taken=until, total=wanted.total)
        return has_arrived and is_same

    def _undo_side_effects(self) -> None:
        if self._undoes_side_effects and self._side_effects:
            self._side_effects.undo()

    def _resize(self, until: int, wanted: Position) -> Position | None:
        """Returns the position after the same samples if the batch size has changed, as the first batch shows."""
        if until < wanted.taken or not self._position.taken or wanted is self._resized or not wanted.passes:
            return None
        target = wanted._replace(is_last_unused=self._is_last_unused)
        if (found := after_same_samples(target, self._passes.batchings(), self.call)) is None:
            return None
        if self.names_resizing:
            RESIZING.note(found)
        self._resized = found.position
        self._passes.go_on_to(found.position.passes)
        return found.position

    def _with_own_records(self) -> Position:
        """Returns the present position without the digests of placeholders. The saved ones are of another size."""
        own = self._position
        return own._replace(digests={count: each for count, each in own.digests.items() if count in (1, own.taken)})

    def _pass_over(self, until: int, progress: replay.ReplayProgress) -> None:
        assert self._batches is not None
        began = time.monotonic()
        with self._passes.taking(), self._random_numbers(self._position.taken):
            for taken in range(self._position.taken, until):
                self._undo_side_effects()
                next(self._batches)
                progress.after(taken + 1)
        self._position = self._position._replace(taken=until)
        self._seconds += time.monotonic() - began

    # --- the batches ---------------------------------------------------------------------------------------

    def _next_in_epoch(self) -> Batch:
        fetch, ended = self._fetch_alone, STEPS.ended
        if fetch is None or STEPS.is_observed or STEPS.is_traced or ended > self._step + 1:
            return self._next_with_records()
        self._step = ended
        batch = fetch()
        self._taken += 1
        return batch

    def _next_with_records(self) -> Batch:
        entered, batches = time.perf_counter(), self._batches
        self._fetch_alone = None
        if self._step != STEPS.ended:
            self._step, self._serves_each_step = STEPS.ended, self._step == STEPS.ended - 1
        # The last batch of a loader that only some steps use may be long before the next snapshot.
        is_observed = STEPS.is_observed or not self._serves_each_step or not self._taken
        # The RNG state at the start of an epoch is always kept. Later, a loader may draw at any batch.
        is_builtin = self._wraps_builtin or type(batches) in WITHOUT_DRAWS
        may_draw = self._seed is None and not is_builtin and (is_observed or not self._is_plain)
        generators, began = get_random_numbers() if may_draw else {}, time.perf_counter()
        if batches is None:
            batch = self._passes.take(self._begin_epoch)
        elif self._seed is None:
            batch = self._passes.take_next(batches)
        else:
            batch = self._passes.take(self._take, batches)
        loading = time.perf_counter() - began
        self._seconds += loading
        self._taken += 1
        drawn = drawn_from(generators) if generators else {}
        if drawn or is_observed or (len(self._noted.digests) > 1 and not self._is_plain):
            self._record(batch, drawn, is_observed=is_observed)
        elif batches is not None and self._seed is None and not may_draw:
            is_bare = type(batches) in WITHOUT_DRAWS and not any(self._passes)
            self._fetch_alone = batches.__next__ if is_bare else functools.partial(self._passes.take_next, batches)
        if STEPS.is_traced:
            self._traced = self._taken, TracedBatch.of(batch)
            # A DataLoader reports its own batches, and any other iterable of a loop may be derived from the weights.
            if not isinstance(self, Epoch) and not any(self._passes):
                note_batch(type(self._loader).__name__, self._taken, batch)
        STEPS.hook_seconds += time.perf_counter() - entered - loading
        return batch

    def _record(self, batch: Batch, drawn: dict[str, Any], *, is_observed: bool) -> None:
        """Keeps the RNG states that loading the last batch has ``drawn`` from, and that batch's digest if observed."""
        before, taken = self._noted, self._taken
        draws, oldest = before.draws, taken - 2 * COMPARED
        if drawn:
            # A wrapper or a sampler may have drawn for a batch several steps before it is used.
            ahead = max(self._passes.loaded_ahead, COMPARED - 2)
            draws = {**draws, taken: drawn}
            if len(draws) > ahead + 2:
                oldest = max(oldest, min(min(draws) + ahead, taken - 1))
                del draws[min(draws)]
        elif self._passes.are_received():
            # Accelerate sends this rank the batches of rank 0, which keeps the RNG state only for the last ones.
            oldest = taken - 2
        digests = before.digests
        if is_observed or len(digests) > 1:
            digests = {count: digest for count, digest in digests.items() if count == 1 or count > oldest}
        if is_observed:
            digests[taken] = digest_of_batch(batch)
        self._noted = before._replace(digests=digests, draws=draws)
        if self._serves_each_step and STEPS.is_observed and taken > 1 and taken - 1 not in before.digests:
            # Otherwise a restart would load all batches since the snapshot before.
            self._keep_state()
        if taken == 1 and (_has_unrecorded_cycle(self._batches) or _has_unrecorded_cycle(self._inner)):
            self._noted = self._noted._replace(keeps_batches=True)
        if taken == 1 and self._seed is None:
            inner = unwrapped(self._batches)
            self._is_plain, self._wraps_builtin = self._passes.is_plain(inner), is_without_draws(inner)

    def _set_epoch(self, epoch: int) -> None:
        parts = [getattr(self._loader, name, None) for name in ("dataset", "sampler", "batch_sampler")]
        for part in (self._loader, *parts, getattr(parts[-1], "sampler", None)):
            set_epoch = getattr(part, "set_epoch", None)
            if set_epoch is not None:
                set_epoch(epoch)

    def _begin_epoch(self) -> Batch:
        with self._random_numbers(0):
            batches = self._open()
            if not self._position.taken:
                # A sampler without a generator takes its seed with the first batch.
                return next(batches)
        return self._take(batches)

    def _open(self) -> Iterator[Batch]:
        """Makes the iterator of the epoch."""
        epoch = self._position.epoch
        self._set_epoch(epoch)
        self._repeat_counters()
        if self._seed is None:
            self._repeat_shuffle()
        elif self._generator is not None:
            # Not mixed with the rank: some samplers need the same order on all ranks.
            self._generator.manual_seed(mixed_seed(self._position.generator or 0, epoch, 0))
        self._batches = iter(self._loader)
        if self._later_state and self._side_effects is None:
            self._side_effects = SideEffects.of_generators(self._batches)
        self._is_plain = self._wraps_builtin = False
        if not self._position.taken and _has_state(self._loader) and not self._position.states:
            # Without this entry, a later state would count as the first one, and not be compared.
            self._position = self._position._replace(states={0: None})
            with suppress(Exception):  # some loaders have no state before their first batch
                self._position = self._position._replace(states={0: self._state()})
        return self._batches

    def _repeat_counters(self) -> None:
        """Records the loader's counters at the start of an epoch, or restores them if the epoch is being replayed."""
        if self._position.counters is None:
            self._position = self._position._replace(counters=counters_of(self._loader))
        elif not self._position.taken:
            put_back_counters(self._loader, self._position.counters)

    def _repeat_shuffle(self) -> None:
        """Records the RNG state at the start of an epoch, or restores it if the epoch is being replayed."""
        if states := self._position.random_numbers:
            put_back_random_numbers(states)
            if self._generator is not None and "loader" in states:
                self._generator.set_state(states["loader"])
        else:
            states = get_random_numbers() | ({} if self._generator is None else {"loader": self._generator.get_state()})
            self._position = self._position._replace(random_numbers=states)

    def _take(self, batches: Iterator[Batch]) -> Batch:
        with self._random_numbers(self._position.taken):
            return next(batches)

    def _random_numbers(self, batch: int) -> AbstractContextManager[None]:
        """Returns a context manager that sets the RNG state for loading one batch of the current epoch.

        This state is separate from the step's, because fast-forwarding may load a batch again.
        """
        if self._seed is None:
            return nullcontext()
        # Steps have positive numbers.
        epoch = mixed_seed(self._seed, -1 - self._position.epoch, self._rank)
        return own_random_numbers(mixed_seed(epoch, batch, 0) if batch else epoch)

    def _start_persistent_workers(self) -> None:
        """Starts persistent workers early, because starting them consumes a random value.

        For a position without saved passes, that would otherwise change the sampler's order.
        """
        # Without a seed, the first epoch has drawn that number the first time too.
        is_needed = self._seed is not None or self._position.epoch > 0
        is_stream = isinstance(getattr(self._loader, "dataset", None), IterableDataset)
        if is_needed and getattr(self._loader, "persistent_workers", False) and not is_stream:
            with self._random_numbers(-1):
                iter(getattr(self._loader, "base_dataloader", self._loader))


class Epoch[Batch](Batches[Batch]):
    """A resumable iterator over one epoch, which can yield the last batch before a position again.

    This lets a loop fetch the next batch before it takes a snapshot. A restart never treats that batch's step as done.
    """

    loop = ""
    """The name of the loop that takes the batches, if it is one of several. It survives most edits."""

    def __init__(self, loader: Iterable[Batch], number: int, rank: int, call: str = "state.epoch()") -> None:
        super().__init__(loader, None, None, rank, call=call)
        # A loader of Accelerate counts its epochs itself, and shuffles by that number.
        self._position = Position(epoch=getattr(loader, "iteration", number), is_last_unused=True)
        self._last: list[Batch] = []

    taken = property(operator.attrgetter("_taken"), doc="The number of batches fetched so far in this epoch.")

    @functools.cached_property
    def length(self) -> int:
        """The number of batches in the epoch, valid after the first batch.

        It is 0 if it can't be determined without running the script's code.
        """
        # A progress bar has what it counts as an attribute.
        items: Any = attributes_of(self._inner).get("iterable", self._inner)
        if type(items) in (range, list, tuple):
            with suppress(OverflowError):  # a range may stand for an endless loop
                return len(items)
        return min((found.length() for found in self._passes), default=0)

    @property
    def traced_batch(self) -> TracedBatch:
        """The digest of the last batch's part in host memory, or 0 if that batch was not fetched for a traced step."""
        return self._traced[1] if self._traced[0] == self.taken else TracedBatch()

    @property
    def has_data_loader(self) -> bool:
        """Whether the batches so far have come from a DataLoader."""
        return any(self._passes)

    def iterator(self) -> Iterator[Batch]:
        """Returns the loader's own iterator, creating it if needed. A caller that consumes it must call `count`."""
        with self._passes.taking():
            return self._open() if self._batches is None else self._batches

    def count(self, taken: int) -> None:
        """Sets the number of fetched batches to ``taken``. The latest batches then have no digests to compare."""
        self._position = self._position._replace(taken=taken)

    def close(self) -> None:
        """Releases the iterator when the loop exits. Its persistent workers are then tracked per process."""
        self._batches, self._passes, self._fetch_alone = None, Passes(), None

    def go_before_last(
        self, position: Position, on_all_ranks: Callable[[bool], bool], later_state: Callable[[], object] | None = None
    ) -> list[Batch]:
        """Moves to ``position`` like `go_to`. Returns a list with the last fetched batch if it is still unused.

        A wrapper that prints the script's meters between two batches fails while these are empty. Then there is a
        second try, in which ``later_state`` is called after the first batch. A third try undoes the wrapper's
        `SideEffects` before each batch.
        """
        self._later_state, self._is_last_unused = later_state, position.is_last_unused
        if hasattr(self._loader, "iteration"):
            self._loader.iteration = position.epoch
        self.go_to(position._replace(is_last_unused=True), on_all_ranks)
        last, self._last, self._later_state = self._last, [], None
        self._side_effects = None
        return last if (self._resized or position).is_last_unused else []

    __next__ = Batches._next_in_epoch

    def _next_in_epoch(self) -> Batch:
        # Only fast-forwarding calls this: __next__ is the method of the base class.
        self._last = [super()._next_in_epoch()]
        return self._last[0]

    def _set_epoch(self, epoch: int) -> None:
        """Does nothing: the script calls the sampler's ``set_epoch`` itself, as it would without Seamark."""


def _has_unrecorded_cycle(iterator: object) -> bool:
    """Whether an ``itertools.cycle`` in ``iterator`` keeps items that may be random, and that no pass has recorded."""
    for source in sources_of_cycles(iterator):
        found = watcher_of(source)
        if not is_without_draws(source) and not (found and found.kept.are_kept()):
            return True
    return False


def _first_after_lost_draws(position: Position) -> int:
    """Returns the earliest batch with a saved RNG state if earlier states were dropped, and otherwise 0."""
    return first if len(position.draws) >= COMPARED and (first := min(position.draws)) > 2 else 0


def _has_state(loader: object) -> bool:
    # The loaders of Accelerate always have the method, but it works only with this option.
    return hasattr(loader, "state_dict") and bool(getattr(loader, "use_stateful_dataloader", True))


def _generator_of(loader: object) -> torch.Generator | None:
    """The generator that shuffles an epoch. In a loader of Accelerate it belongs to a sampler further inside."""
    found = [getattr(part, "generator", None) for part in (loader, getattr(loader, "sampler", None))]
    found.append(getattr(loader, "synchronized_generator", None))
    return next((generator for generator in found if isinstance(generator, torch.Generator)), None)
