"""The batches of a rank, epoch after epoch, and its position in them.

No loader is trusted to come back to a position. It has to give the last batches before it once more, and these are
compared with what it gave the first time.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import Any, Generic, TypeVar

import torch
from torch.utils.data import IterableDataset

from seamark._state import legacy
from seamark._state.loaders.batch_digest import digest_of_batch
from seamark._state.random_numbers import get_random_numbers, mixed_seed, own_random_numbers, put_back_random_numbers
from seamark._state.schema import Position
from seamark._worker.notices import tell_user

Batch = TypeVar("Batch")

COMPARED = 4
"""At least so many batches lie between a state of the loader and a position that is reached from it."""
PREVIOUS = "previous"


class Batches(Generic[Batch]):
    """The batches of a loader, epoch after epoch. Made by `Tracked.data` and `Live.data`.

    Args:
        loader: a DataLoader, or any other iterable. One with a ``state_dict`` that restores its order continues at
            once; of others, this rank loads the batches of the epoch again and leaves them out.
        position: where to begin; None for the first batch.
        seed: with the rank, it decides the random numbers that the loader draws for each batch; None leaves them alone.
        rank: this rank.
        on_all_ranks: as in `go_to`.
        call: the function that the script has called, for messages.
    """

    def __init__(
        self,
        loader: Iterable[Batch],
        position: Position | None,
        seed: int | None,
        rank: int,
        on_all_ranks: Callable[[bool], bool] = bool,
        call: str = "live.data()",
    ) -> None:
        self._call = call
        self._loader = loader
        self._seed = seed
        self._rank = rank
        self._generator = _generator_of(loader)
        self._position = Position()
        self._batches: Iterator[Batch] | None = None
        if position is not None:
            self.go_to(position, on_all_ranks)

    def go_to(self, position: Position, on_all_ranks: Callable[[bool], bool]) -> None:
        """Continues at this position.

        Args:
            position: as `position` has returned it.
            on_all_ranks: tells whether its argument is true on all ranks. They have to come back to their positions in
                the same way, because a loader may communicate.
        """
        if self._generator is not None and position.generator is None:
            position = position._replace(generator=self._generator.initial_seed() % 2**63)
        position = legacy.with_states(position)
        self._position, self._batches = position, None
        before = get_random_numbers() if self._seed is None else None
        self._return_to(position, on_all_ranks)
        if before:
            put_back_random_numbers(before)

    @property
    def epoch(self) -> int:
        """The epoch of the last batch, counted from 0."""
        return self._position.epoch

    @property
    def loader(self) -> Iterable[Batch]:
        """As it was given."""
        return self._loader

    def __iter__(self) -> Batches[Batch]:
        return self

    def __next__(self) -> Batch:
        try:
            return self._next_in_epoch()
        except StopIteration:
            if not self._position.taken:
                raise ValueError(f"{self._loader!r} gives no batches") from None
        self._position = self._position._replace(
            epoch=self._position.epoch + 1, taken=0, states={}, digests={}, random_numbers=None
        )
        self._batches = None
        return next(self)

    def skip(self, count: int) -> None:
        """Leaves out so many batches."""
        for _ in range(count):
            next(self)

    def position(self) -> Position:
        """Where the next batch begins."""
        taken, states = self._position.taken, self._position.states
        latest = max(states, default=0)
        if self._batches is not None and _has_state(self._loader) and (not latest or taken >= latest + COMPARED):
            kept = {count: state for count, state in states.items() if count in (0, latest)}
            self._position = self._position._replace(states={**kept, taken: self._state()})
        return self._position

    def _state(self) -> Any:
        # The loader may go on changing what it has returned.
        return copy.deepcopy(self._loader.state_dict())  # type: ignore[attr-defined]

    def _return_to(self, wanted: Position, on_all_ranks: Callable[[bool], bool]) -> None:
        """Brings the loader to a position in the fastest way that gives the same batches, or says that none does."""
        states, name = wanted.states, type(getattr(self._loader, "dataset", self._loader)).__name__
        near = max((count for count in states if count <= wanted.taken - COMPARED), default=min(states, default=0))
        has_choice = _has_state(self._loader) and wanted.taken > 0

        def reaches(until: int, start: tuple[int, Any] | None, *, is_last: bool = False) -> bool:
            try:
                if start is not None:
                    self._rewind(*start)
                return self._advance(until, wanted)
            except Exception:
                # Some loaders can't load each of their own states.
                if is_last:
                    raise
                return False

        is_same = reaches(wanted.taken, (near, states[near] if near else None), is_last=not has_choice)
        if on_all_ranks(is_same):
            return
        # A loader may still have the state that it got above, and then needs that of the epoch's begin.
        for state in (None, states.get(0)):
            # If the first batch differs already, it is not worth the time to load the others.
            stages = (1, (0, state)), (wanted.taken, None)
            if all(on_all_ranks(reaches(*stage) if has_choice else is_same) for stage in stages):
                if near:
                    tell_user(
                        f"the state of the loader of {name} does not restore its batches, so after each restart "
                        f"{self._call} takes the time to load the earlier batches of the epoch again"
                    )
                return
        if has_choice:
            is_same = reaches(wanted.taken, (near, states.get(near)), is_last=True)
        if not is_same:
            tell_user(
                f"the loader of {name} in {self._call} gives other batches than before the restart: the result "
                "differs from that of an undisturbed run, and samples of this epoch may be repeated or left out. To "
                f"avoid that, {self._cure()}"
            )

    def _cure(self) -> str:
        if getattr(self._loader, "persistent_workers", False):
            return "set persistent_workers=False: such workers keep their random numbers from epoch to epoch"
        if self._seed is None and self._call.startswith("live"):
            return "leave out seed=None in call.live()"
        if (
            self._seed is None
            and not isinstance(self, Epoch)
            and hasattr(self._loader, "base_dataloader")
            and not getattr(self._loader, "num_workers", 0)
        ):
            return "augment in a worker (num_workers=1): Accelerate loads each batch a step before it is used"
        return "keep the data as it is, and shuffle and augment with the global generators of torch, numpy or random"

    def _rewind(self, taken: int, state: Any) -> None:
        """Gives the loader the state that it had after so many batches. With None it begins the epoch by itself."""
        self._batches, self._position = None, self._position._replace(taken=taken)
        if state is None:
            self._start_persistent_workers()
        else:
            self._loader.load_state_dict(copy.deepcopy(state))  # type: ignore[attr-defined]

    def _advance(self, until: int, before: Position) -> bool:
        """Leaves out batches until so many of the epoch are taken. Returns whether they are those of before."""
        is_same = True
        try:
            while self._position.taken < until:
                left, last = before.taken - self._position.taken, before.before_last or {}
                if states := {1: last, 2: last.get(PREVIOUS)}.get(left):
                    put_back_random_numbers(states)
                with self._passing() if left > 2 and self._position.taken else nullcontext():
                    self._next_in_epoch()
                digest = self._position.digests[self._position.taken]
                is_same = is_same and before.digests.get(self._position.taken, digest) == digest
        except StopIteration:
            is_same = not before.digests
        self._position = self._position._replace(taken=until, total=before.total)
        return is_same

    def _passing(self) -> AbstractContextManager[None]:
        """Around a batch that is only taken to get past it."""
        return nullcontext()

    def _next_in_epoch(self) -> Batch:
        batch = self._begin_epoch() if self._batches is None else self._take(self._batches)
        before = self._position
        taken = before.taken + 1
        self._position = before._replace(taken=taken, total=before.total + 1, digests=self._digests(taken, batch))
        return batch

    def _digests(self, taken: int, batch: Batch) -> dict[int, int]:
        """The digests with that of a new batch."""
        known = self._position.digests
        digests = {count: digest for count, digest in known.items() if count == 1 or count > taken - 2 * COMPARED}
        # Without a seed, the steps draw between two batches, so an augmentation can't be repeated. The order can.
        is_repeatable = self._seed is not None or taken == 1 or self._is_stream
        return digests | {taken: digest_of_batch(batch) if is_repeatable else 0}

    def _set_epoch(self, epoch: int) -> None:
        parts = [getattr(self._loader, name, None) for name in ("dataset", "sampler", "batch_sampler")]
        for part in (self._loader, *parts, getattr(parts[-1], "sampler", None)):
            set_epoch = getattr(part, "set_epoch", None)
            if set_epoch is not None:
                set_epoch(epoch)

    def _begin_epoch(self) -> Batch:
        epoch = self._position.epoch
        self._set_epoch(epoch)
        if self._seed is None:
            self._repeat_shuffle()
        with self._random_numbers(0):
            if self._seed is not None and self._generator is not None:
                # Not mixed with the rank: some samplers need the same order on all ranks.
                self._generator.manual_seed(mixed_seed(self._position.generator or 0, epoch, 0))
            self._batches = iter(self._loader)
            if not self._position.taken:
                if _has_state(self._loader) and not self._position.states:
                    # Without this entry, a later state would count as the first one, and not be compared.
                    self._position = self._position._replace(states={0: None})
                    with suppress(Exception):  # some loaders have no state before their first batch
                        self._position = self._position._replace(states={0: self._state()})
                # A sampler without a generator takes its seed with the first batch.
                return next(self._batches)
        return self._take(self._batches)

    def _repeat_shuffle(self) -> None:
        """Remembers the generators at the begin of an epoch, or sets them as they were when it began first."""
        if states := self._position.random_numbers:
            put_back_random_numbers(states)
            if self._generator is not None and "loader" in states:
                self._generator.set_state(states["loader"])
        else:
            states = {name: state for name, state in get_random_numbers().items() if name != "cuda"}
            states |= {} if self._generator is None else {"loader": self._generator.get_state()}
            self._position = self._position._replace(random_numbers=states)

    @property
    def _is_stream(self) -> bool:
        return isinstance(getattr(self._loader, "dataset", None), IterableDataset)

    def _take(self, batches: Iterator[Batch]) -> Batch:
        with self._random_numbers(self._position.taken):
            return next(batches)

    def _random_numbers(self, batch: int) -> AbstractContextManager[None]:
        """Those of a batch of this epoch. They are not the step's, because a batch may be loaded again to skip it."""
        if self._seed is None:
            return nullcontext()
        # Steps have positive numbers.
        epoch = mixed_seed(self._seed, -1 - self._position.epoch, self._rank)
        return own_random_numbers(mixed_seed(epoch, batch, 0) if batch else epoch)

    def _start_persistent_workers(self) -> None:
        """Their start draws a random number. In the epoch of a restart, that would change how the sampler shuffles."""
        # Without a seed, the first epoch has drawn that number the first time too.
        is_needed = self._seed is not None or self._position.epoch > 0
        if is_needed and getattr(self._loader, "persistent_workers", False) and not self._is_stream:
            with self._random_numbers(-1):
                iter(getattr(self._loader, "base_dataloader", self._loader))


class Epoch(Batches[Batch]):
    """The batches of one epoch. It can give the batch before a position once more.

    So a loop can find out that there is another batch before it takes a snapshot, and the step of that batch is never
    the one that a restart finds finished.
    """

    def __init__(self, loader: Iterable[Batch], number: int, rank: int, call: str = "state.epoch()") -> None:
        super().__init__(loader, None, None, rank, call=call)
        # A loader of Accelerate counts its epochs itself, and shuffles by that number.
        self._position = Position(epoch=getattr(loader, "iteration", number))
        self._last: list[Batch] = []

    @property
    def taken(self) -> int:
        """The number of batches so far."""
        return self._position.taken

    def go_before_last(self, position: Position, on_all_ranks: Callable[[bool], bool]) -> list[Batch]:
        """Does what `go_to` does. Returns the batch that was taken last, if the position has it as not used yet."""
        if hasattr(self._loader, "iteration"):
            self._loader.iteration = position.epoch
        self.go_to(position, on_all_ranks)
        return self._last[:] if position.before_last else []

    def __next__(self) -> Batch:
        previous = {name: state for name, state in (self._position.before_last or {}).items() if name != PREVIOUS}
        self._position = self._position._replace(before_last={**get_random_numbers(), PREVIOUS: previous})
        return self._next_in_epoch()

    def _next_in_epoch(self) -> Batch:
        self._last = [super()._next_in_epoch()]
        return self._last[0]

    def _digests(self, taken: int, batch: Batch) -> dict[int, int]:
        # Only the first and the last batch are loaded with the same random numbers again.
        return {1: self._position.digests.get(1, 0), taken: digest_of_batch(batch)}

    def _set_epoch(self, epoch: int) -> None:
        """That is left to the script, as without Seamark."""


def _has_state(loader: object) -> bool:
    # The loaders of Accelerate always have the method, but it works only with this option.
    return hasattr(loader, "state_dict") and bool(getattr(loader, "use_stateful_dataloader", True))


def _generator_of(loader: object) -> torch.Generator | None:
    """The generator that shuffles an epoch. In a loader of Accelerate it belongs to a sampler further inside."""
    found = [getattr(part, "generator", None) for part in (loader, getattr(loader, "sampler", None))]
    found.append(getattr(loader, "synchronized_generator", None))
    return next((generator for generator in found if isinstance(generator, torch.Generator)), None)
