"""Tracks passes over DataLoaders, and fast-forwards them without loading the skipped samples.

The DataLoaders underlying an iterable are identified as those that run while a batch is fetched from it.

To fast-forward, a loader loads its first batch and returns it repeatedly as a placeholder ("stand-in") for the
following batches, so that every wrapper counts as it did before. Meanwhile the sampler's indices are discarded. The
last batches are really loaded, after the workers have received the RNG state that they had before those batches.
Nothing is skipped if a wrapper keeps the batches (``kept``), or if loading changes the workers' datasets (``drift``).

A pass is saved as its beginning and its number of batches, wherever the script has begun it. If a new process has
another pass in its place, such as the one that its setup code has begun, that iterator begins the saved pass instead.
"""

from __future__ import annotations

import array
import contextlib
import itertools
import os
import sys
import threading
import time
import weakref
import zlib
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from torch.utils.data import IterableDataset

from seamark._base.ladder import Obstacle, Rung
from seamark._state.encoding import from_bytes, to_bytes
from seamark._state.known_losses import note_obstacle
from seamark._state.loaders.batch_digest import digest_of_batch
from seamark._state.loaders.counters import LoaderContents, generators_in, numbers_of, set_numbers, shared_epochs_of
from seamark._state.loaders.kept import KeptBatches
from seamark._state.loaders.orders import orders_among, put_back_orders
from seamark._state.loaders.replay import ReplayProgress
from seamark._state.loaders.samples import BATCHING, BatchForm, rescaled
from seamark._state.loaders.traced_batches import note_batch
from seamark._state.loaders.workers import Generators, States, Workers
from seamark._state.random_numbers import get_random_numbers, put_back_random_numbers, set_state, state_of
from seamark._state.variables.kinds import attributes_of
from seamark._torch import data_loader
from seamark._torch.group import world_size
from seamark._worker.activity.steps import STEPS

FEWEST_SKIPPED = 4
"""The minimum number of batches to skip.

Fewer are reloaded, since so few placeholders would not reveal whether a wrapper caches them.
"""
REMEMBERED = 8
"""The number of recent batches whose RNG states are kept for a pass that belongs to no `Passes` yet."""

_AT_START = ("random", "counters", "running", "orders")
"""The entries of a pass's beginning that exist from the creation of its iterator on."""

Saved = tuple[int, dict[int, dict[str, Any]]]
"""The number of passes started, and the states of the passes still in use, keyed by pass number."""


class _Fetching(threading.local):
    passes: Passes | None = None


_thread = _Fetching()
# A worker is forked while a batch is taken.
os.register_at_fork(after_in_child=lambda: vars(_thread).clear())


def taking_passes() -> Passes | None:
    """Returns the `Passes` of the iterable from which this thread is fetching a batch, if any."""
    return _thread.passes


_living: weakref.WeakValueDictionary[int, Pass] = weakref.WeakValueDictionary()
_serials = itertools.count()


def running_passes() -> list[Pass]:
    """Returns the unfinished passes of this process that belong to a position."""
    # Unlike values(), this allows another thread to begin a pass meanwhile.
    living = (reference() for reference in _living.valuerefs())
    return [found for found in living if found and found.owner() and not found.has_ended]


def kind_of_loader(loader: Any) -> str:
    """Returns a description that identifies a loader across processes: dataset type and size, batch size, workers."""
    size = ""
    with contextlib.suppress(Exception):
        size = "" if isinstance(loader.dataset, IterableDataset) else str(len(loader.dataset))
    return f"{type(loader.dataset).__name__} {size} {loader.batch_size} {loader.num_workers}"


def without_batch_size(kind: str) -> str:
    """Removes the batch size from a result of `kind_of_loader`."""
    dataset, _, workers = kind.rsplit(" ", 2)
    return f"{dataset} {workers}"


class Pass:
    """Tracks one pass over a DataLoader as its `data_loader.Watcher`, without keeping the iterator alive.

    Args:
        loader: the DataLoader that is about to start the pass.
        workers: the loader's workers, running or about to start.
        running: the seed and whole states of persistent workers that served an earlier pass.

    Attributes:
        serial: tells this pass from all others of the process.
        handed: the number of batches that the iterator has returned.
        handed_before: the number of these from before the present owner has taken the pass on.
        first_real: the first batch that must really be loaded when fast-forwarding to the current position.
        inherited_ahead: how far the owner has loaded ahead in earlier passes. It goes on doing so across their ends.
        busy_seconds: the average time per worker spent loading batches. Without workers, only a stream is timed.
    """

    can_begin_again = True

    def __init__(self, loader: Any, workers: Workers, running: tuple[int, dict[int, States]] | None) -> None:
        self.workers, self.kind = workers, kind_of_loader(loader)
        self.dataset_name = type(loader.dataset).__name__
        self.name = f"the loader of {self.dataset_name}"
        self.batching = BatchForm.of(loader, world_size())
        self.serial = next(_serials)
        _living[self.serial] = self
        self.is_in_order = getattr(loader, "in_order", True)
        if workers.count > 1 and not self.is_in_order and taking_passes():
            note_obstacle(Obstacle(f"in_order=False in {self.name}", Rung.ANCHOR, is_certain=False))
        self.can_skip = not isinstance(loader.dataset, IterableDataset) and self.is_in_order
        self.is_persistent = bool(loader.persistent_workers)
        self.kept = KeptBatches(has_workers=bool(workers.count))
        self.handed = self.handed_before = self.first_real = self._issued = self.seed = 0
        self.busy_seconds, self.has_ended = 0.0, False
        self.owner: Callable[[], Passes | None] = lambda: None
        contents = LoaderContents(loader)
        self._begin = {"random": get_random_numbers(), "counters": contents.counters(), "running": running}
        self._begin["orders"] = orders_among(contents.parts)
        self._begin["shared epochs"] = shared_epochs_of(loader)
        self._packed_begin = b""
        self._loader, self._numbers = weakref.ref(loader), dict[str, Any]()
        self._held = None if self.is_persistent else loader
        """Keeps the loader alive until the first batch, in case the script holds only the iterator."""
        self._length = 0
        """The number of batches, for the time after the script has dropped the loader."""
        generators = {} if workers.count else generators_in(loader.dataset)
        self._in_this_process, self._draws_here = Generators(generators), bool(generators)
        self._generators: dict[int, States] = dict(workers.latest)
        """Each worker's RNG states before batch `first_real`."""
        self._later: dict[int, tuple[int, States]] = {}
        """For each batch from `first_real` on, its worker and that worker's RNG states after loading it."""
        self._orders: dict[int, int] = {}
        """For each batch from `first_real` on, a digest of its sample indices."""
        self._ahead = self._first_take = self.inherited_ahead = 0
        self._offset = 0
        """The number of the iterator's first batch."""
        self._saved: Mapping[str, Any] | None = None
        self._jump = self._gap = range(0)
        """The range of batches that may be skipped, and the range that actually was."""
        self._skipped_earlier = 0
        """The batches before that range which an earlier fast-forwarding has skipped."""

    @property
    def is_in_snapshots(self) -> bool:
        """Whether snapshots contain this pass's position independently of the variable that holds its iterator."""
        return not self.can_begin_again or ((passes := self.owner()) is not None and passes.is_in_snapshots)

    @property
    def loader(self) -> Any:
        """The DataLoader, or None if the script has dropped it."""
        return self._loader()

    def has_begun(self, iterator: Any) -> None:
        """Records the iterator's seed and the loader's counters. Call it once the iterator is created."""
        self.seed, self._numbers = data_loader.seed_of(iterator), numbers_of(self._loader())

    # --- in place of the iterator's methods ----------------------------------------------------------------

    def next_batch(self, iterator: Any, original: Callable[[Any], Any]) -> Any:
        """See `data_loader.Watcher`."""
        if (passes := self.owner()) is not _thread.passes and _thread.passes is not None:
            if (found := self.join_taker(iterator)) is not self:
                return found.next_batch(iterator, original)
            passes = self.owner()
        if self._numbers:
            self._keep_early_settings()
        if self._jump and not self.workers.count:
            self._skip_if_due(iterator)
        if self.handed in self._gap and passes:
            self.handed += 1
            return passes.stand_in(self.kind)
        began = 0.0 if self.can_skip or self.workers.count else time.perf_counter()
        try:
            batch = self.kept.load(self.handed, original, iterator) if self.kept.is_possible else original(iterator)
        except StopIteration:
            self.has_ended = True
            if self.is_persistent and not data_loader.has_stopped_workers(iterator):
                # A snapshot then finds the answers without waiting, even if the workers have been killed since.
                self.workers.ask(iterator)
            raise
        except Exception:
            # The script may catch the error of a sample, and go on with the next batch.
            self.handed += 1
            raise
        if began:
            self.busy_seconds += time.perf_counter() - began
        if self._draws_here:
            self._later[self.handed] = 0, self._in_this_process.states()
        self.handed += 1
        if (STEPS.is_traced or self.handed == 1) and self.is_in_order:
            note_batch(self.kind, self.handed, batch, self._digest_of_samples(self.handed - 1))
        if passes is None:
            self._forget_until(self.handed - REMEMBERED)
        elif self._jump:
            passes.offer_stand_in(self.kind, batch)
        return batch

    def _digest_of_samples(self, number: int) -> int | None:
        """Returns what identifies the samples of a batch, or None if the training may have chosen them."""
        if self.can_skip:
            return self._orders.get(number)
        # A stream in this process may read the model, as in reinforcement learning.
        return number if self.workers.count else None

    def join_taker(self, iterator: Any) -> Pass:
        """Joins the passes of the iterable that is being fetched from, unless a running loop has this pass.

        Returns the pass that ``iterator`` has afterwards.
        """
        owner, taker = self.owner(), taking_passes()
        if taker is None or taker is owner or (owner is not None and owner.is_in_snapshots):
            return self
        if owner is not None:
            owner.release(self)
        return taker.take_on(self, iterator)

    def _keep_early_settings(self) -> None:
        """Records, and on resume restores, loader changes made between creating the iterator and its first batch.

        A callback may configure the dataset for an epoch whose pass has already started, as in Lightning.
        """
        loader, before, self._numbers = self._loader(), self._numbers, {}
        begin = from_bytes(self._saved["begin"]) if self._saved else {}
        # A sampler shuffles at its first batch. By now, a restore may have given it a later epoch or RNG state.
        set_numbers(loader, before | begin.get("set", {}) if begin else {})
        contents = LoaderContents(loader)
        self._begin["set"] = {path: value for path, value in contents.numbers().items() if before.get(path) != value}
        if not self.workers.count:
            generators = contents.generators()
            for path in generators.keys() & begin.get("first generators", {}):
                set_state(generators[path], begin["first generators"][path])
            self._begin["first generators"] = {path: state_of(generator) for path, generator in generators.items()}
            put_back_orders(loader, begin.get("first orders", begin.get("orders")))
            if (orders := orders_among(contents.parts)) != self._begin["orders"]:
                self._begin["first orders"] = orders
        self._length = self.length()
        self._packed_begin, self._held = b"", None

    def next_indices(self, iterator: Any, original: Callable[[Any], Any]) -> Any:
        """See `data_loader.Watcher`."""
        if self.workers.count:
            self.workers.ask_for_reports(iterator)
        if not self._issued and not self.workers.count:
            # Without workers, a sampler takes its seed with the first batch, which may be steps later.
            put_back_random_numbers(from_bytes(self._saved["begin"]).get("first", {}) if self._saved else {})
            self._begin["first"], self._packed_begin = get_random_numbers(), b""
        if self._jump and self.workers.count:
            self._skip_if_due(iterator)
        indices = original(iterator)
        # A worker's indices are given long before the step that uses them.
        if self.can_skip and (STEPS.is_observed or STEPS.is_traced or self.workers.count or not self._issued):
            self._orders[self._issued] = _digest_of_indices(indices)
        self._issued += 1
        self.workers.tasks += 1
        return indices

    def receive(self, iterator: Any, original: Callable[[Any], Any]) -> Any:
        """See `data_loader.Watcher`."""
        order, answer, report = self.workers.receive(iterator, original)
        if report:
            self.busy_seconds += report.seconds / self.workers.count
            number = self._offset + self._skipped_earlier + order
            number += len(self._gap) if number >= self._gap.start else 0
            if self.can_skip and number >= self.first_real:
                self._later[number] = report.worker, report.states
        return order, answer

    # --- the position --------------------------------------------------------------------------------------

    def length(self) -> int:
        """Returns the number of batches, or 0 if unknown.

        A custom sampler's ``__len__`` is never called, because it may shuffle.
        """
        if (loader := self._loader()) is None:
            return self._length
        parts = [loader]
        for part in parts:
            parts += [
                inner for name in ("batch_sampler", "sampler") if (inner := attributes_of(part).get(name)) is not None
            ]
        is_known = all(type(part).__module__.startswith(("torch.", "accelerate.")) for part in parts)
        return _length(loader) if self.can_skip and is_known else 0

    def after_take(self, before: int) -> None:
        """Updates the prefetch estimate after the outer iterable yields a batch.

        ``before`` is the value of ``handed`` before that fetch.
        """
        if count := self.handed - before:
            # A wrapper that loads ahead needs more batches for its first one than for later ones.
            self._first_take = self._first_take or self.handed - self._offset
            ahead = max(self._first_take - count, self.inherited_ahead)
            self._ahead = min(ahead, REMEMBERED) if ahead > 0 else 0
            first_real = before - self._ahead
            if self._orders or self._later:
                self._forget_until(first_real)
            elif first_real > self.first_real:
                self.first_real = first_real

    def is_used_up(self) -> bool:
        """Whether a wrapper has yielded all batches that it prefetched. Call it once per fetch after the pass ends."""
        self._ahead -= 1
        return self._ahead < 0

    def _forget_until(self, first_real: int) -> None:
        for number in range(self.first_real, first_real):
            self._orders.pop(number, None)
            if found := self._later.pop(number, None):
                self._generators[found[0]] = found[1]
        self.first_real = max(self.first_real, first_real)

    def measured_batching(self) -> BatchForm:
        """Returns `batching` with what is known after the first batch."""
        # A wrapper may still hold batches from before the pass was taken on.
        order = "" if self.handed_before else self.batching.order
        return self.batching._replace(order=order, length=self.length(), first_take=self._first_take)

    def packed(self) -> dict[str, Any]:
        """Returns the state of this pass as plain data."""
        self._packed_begin = self._packed_begin or to_bytes(self._begin)
        kept = {"kept": self.kept.packed()} if self.kept.are_kept() else {}
        return kept | {
            "begin": self._packed_begin,
            "seed": self.seed,
            "first real": self.first_real,
            "generators": dict(self._generators),
            "orders": dict(self._orders),
            "handed before": self.handed_before,
            "has ended": self.has_ended,
            # A worker shows a drift with its second batch at the earliest.
            "may drift": self.workers.has_drift or 0 < self.handed <= self.workers.count,
        }

    def packed_alone(self) -> Saved:
        """Returns this pass as the only one of an iterable that is about to take it on."""
        return 1, {0: self.packed() | {"handed before": self.handed, BATCHING: tuple(self.batching)}}

    def has_begun_like(self, saved: Mapping[str, Any]) -> bool:
        """Whether this is the pass that was ``saved``, possibly at another position."""
        begin = from_bytes(saved["begin"])
        own, other = (to_bytes([each.get(key) for key in _AT_START]) for each in (self._begin, begin))
        return self.seed == saved["seed"] and own == other

    def must_begin_again(self, saved: Mapping[str, Any]) -> bool:
        """Whether further batches of this pass can't lead to the place at which ``saved`` was taken on."""
        if saved["handed before"] is None or not self.can_begin_again or self.loader is None:
            return False
        return self.handed > saved["handed before"] or not self.has_begun_like(saved)

    # --- fast-forwarding -----------------------------------------------------------------------------------

    def go_back_to(self, saved: Mapping[str, Any] | None, length: int, *, skips: bool) -> None:
        """Prepares to fast-forward to ``saved``. If that is None, the pass had ended after ``length`` batches."""
        self._saved, before = saved, BatchForm.saved_in(saved)
        if saved and "kept" in saved:
            self.kept.repeat_from(saved["kept"])
        needs_each_batch = saved is not None and ("kept" in saved or saved.get("may drift"))
        if skips and self.can_skip and not needs_each_batch and not (before and before.is_resized_to(self.batching)):
            # One batch is loaded first, for a stand-in.
            self._jump = range(self.handed + 1, saved["first real"] if saved else length)

    def catch_up(self, iterator: Any) -> None:
        """Discards the batches that the saved pass had yielded before it was taken on, and keeps the RNG state."""
        due = 0
        if self._saved and self.can_begin_again:
            due = self._saved["handed before"] or 0
        if (before := BatchForm.saved_in(self._saved)) and before.is_resized_to(self.batching):
            due = rescaled(due, before.size, self.batching.size)
        if self.handed < due:
            random_numbers, progress = get_random_numbers(), ReplayProgress(lambda: self.name, due)
            for _ in itertools.islice(iterator, due - self.handed):
                progress.after(self.handed)
            put_back_random_numbers(random_numbers)
        # The new owner may be a wrapper that has loaded these ahead.
        self.handed_before, self._first_take = self.handed, 0

    def _skip_if_due(self, iterator: Any) -> None:
        gap = range(self._issued, self._jump.stop)
        if self._issued in self._jump and len(gap) >= FEWEST_SKIPPED:
            data_loader.pass_over_indices(iterator, len(gap), gap.stop)
            self.kept.give_up()
            self._skipped_earlier += len(self._gap)
            self._gap, self._issued, self.first_real = gap, gap.stop, gap.stop
            self._generators, self._later, self._orders = dict(self._saved["generators"] if self._saved else {}), {}, {}
            self.workers.tell(iterator, self._generators)
            self._in_this_process.put_back(self._generators.get(0, {}))

    def arrive(self) -> bool:
        """Finishes fast-forwarding. Returns whether the sampler produced the same indices as originally."""
        self.kept.stop_repeating()
        orders, self._saved, self._jump = self._saved["orders"] if self._saved else {}, None, range(0)
        return all(self._orders.get(number, digest) == digest for number, digest in orders.items())


class Passes:
    """The passes that an iterable makes in one epoch, numbered in the order in which they begin.

    Attributes:
        has_skipped: whether fast-forwarding skipped a batch.
        has_begun_again: whether fast-forwarding replaced a running pass, whose batches a wrapper may still hold.
        are_kept: whether a wrapper has cached the placeholder batches.
        is_in_snapshots: whether each snapshot has these passes. The script may drop an iterator of its own.
    """

    def __init__(self, *, is_in_snapshots: bool = True) -> None:
        self._count, self.is_in_snapshots = 0, is_in_snapshots
        self._open: dict[int, tuple[Pass, weakref.ref[Any]]] = {}
        self._kept: dict[int, Pass] = {}
        """The passes that have ended, and whose batches the iterable may still hand out."""
        self._only: Pass | None = None
        """The open pass, if there is exactly one."""
        self._saved: Saved = 0, {}
        self._skips = self.has_skipped = self.has_begun_again = self.are_kept = False
        self._stand_ins: dict[str, Any] = {}
        self._uses: dict[str, int] = {}
        self._kinds: set[str] = set()
        self._aheads: dict[str, int] = {}

    def __iter__(self) -> Iterator[Pass]:
        return (found for found, _ in self._open.values())

    @property
    def are_skipping(self) -> bool:
        """Whether all open passes can be fast-forwarded without loading the earlier batches."""
        return bool(self._open) and all(found.can_skip for found in self)

    @property
    def loaded_ahead(self) -> int:
        """After `take`, the most batches that a pass would have to load again, including prefetched ones."""
        most = 0
        for found, _ in self._open.values():
            most = max(most, found._issued - found.first_real)
        return most

    def take[T](self, fetch: Callable[..., T], *arguments: Any) -> T:
        """Calls ``fetch`` for one batch of the iterable, and tracks the DataLoader passes that run inside it."""
        before = {}
        for found, _ in self._open.values():
            before[found] = found.handed
        outer, _thread.passes = _thread.passes, self
        try:
            batch = fetch(*arguments)
        finally:
            _thread.passes = outer
        if self._open:
            self._after_take(before)
        return batch

    def take_next[T](self, batches: Iterator[T]) -> T:
        """Does the same as ``take(next, batches)``, with less work if there is one pass."""
        if (only := self._only) is None:
            batch: T = self.take(next, batches)
            return batch
        before = only.handed
        outer, _thread.passes = _thread.passes, self
        try:
            batch = next(batches)
        finally:
            _thread.passes = outer
        if only is self._only and only.handed != before:
            only.after_take(before)
        else:
            self._after_take({only: before})
        return batch

    def _after_take(self, before: Mapping[Pass, int]) -> None:
        for number, (found, _) in list(self._open.items()):
            if found.handed == before.get(found):
                self._drop_if_used_up(number)
            else:
                found.after_take(before.get(found, 0))

    @contextlib.contextmanager
    def taking(self) -> Iterator[None]:
        """Like `take`, for a block that creates the iterator or discards any number of batches."""
        before = {number: found.handed for number, (found, _) in self._open.items()}
        outer, _thread.passes = taking_passes(), self
        try:
            yield
        finally:
            _thread.passes = outer
        for number, (found, _) in list(self._open.items()):
            if found.handed == before.get(number):
                self._drop_if_used_up(number)

    def _drop_if_used_up(self, number: int) -> None:
        found, iterator = self._open[number]
        if (found.has_ended or data_loader.watcher_of(iterator()) is not found) and found.is_used_up():
            self._note_ahead(found)
            del self._open[number]
            self._kept[number] = found
            self._drop_unkept()
            self._note_only()

    def _drop_unkept(self) -> None:
        self._kept = {number: found for number, found in self._kept.items() if found.kept.are_kept()}

    def _note_ahead(self, found: Pass) -> None:
        self._aheads[found.kind] = max(found._first_take - 1, found.inherited_ahead)

    def _note_only(self) -> None:
        self._only = next(iter(self)) if len(self._open) == 1 else None

    def are_received(self) -> bool:
        """Whether the batches come from another rank, while this rank's passes have yielded none."""
        return bool(self._open) and not any(found.handed for found in self)

    def is_plain(self, iterator: object) -> bool:
        """Whether ``iterator`` is a pass with one of torch's samplers."""
        return any(own() is iterator and found.length() for found, own in self._open.values())

    def take_on(self, found: Pass, iterator: Any) -> Pass:
        """Adds a pass that has begun, and returns it. Fast-forwarding may put the saved pass in its place."""
        if (saved := self.next_saved) and found.must_begin_again(saved):
            random_numbers = get_random_numbers()
            # The new pass adds itself.
            data_loader.begin_again(iterator, found.loader)
            put_back_random_numbers(random_numbers)
            found, self.has_begun_again = data_loader.watcher_of(iterator), True
        else:
            self.prepare(found, iterator)
            self.add(found, iterator)
        found.catch_up(iterator)
        return found

    def release(self, found: Pass) -> None:
        """Removes a pass that another iterable takes on."""
        self._open = {number: entry for number, entry in self._open.items() if entry[0] is not found}
        self._note_only()

    def successors(self) -> list[Pass]:
        """Returns the passes that have replaced the open ones, or an empty list unless all of them are replaced.

        A loader with persistent workers has a single iterator, which each new pass takes over.
        """
        present = [(found, data_loader.watcher_of(iterator())) for found, iterator in self._open.values()]
        later = [other for found, other in present if other is not None and other is not found]
        return later if len(later) == len(present) else []

    def has_only(self, found: Pass) -> bool:
        """Whether ``found`` is the only pass so far."""
        return self._only is found and self._count == 1

    def prepare(self, found: Pass, sized: Any) -> None:
        """Takes ownership of a pass and sets up its fast-forwarding. Call it before the first indices are drawn."""
        found.owner = weakref.ref(self)
        self._prepare(self._count, found, sized)

    def add(self, found: Pass, iterator: Any) -> None:
        """Registers a pass and its iterator under the next pass number. Call it after `prepare`."""
        for earlier in self:
            self._note_ahead(earlier)
        found.inherited_ahead = self._aheads.get(found.kind, 0)
        self._open[self._count] = found, weakref.ref(iterator)
        self._count += 1
        self._kinds.add(found.kind)
        self._note_only()

    def batchings(self) -> dict[int, BatchForm]:
        """Returns the batching of each open pass, by its number."""
        is_uniform = len(self._kinds) == 1
        return {n: found.measured_batching()._replace(is_uniform=is_uniform) for n, (found, _) in self._open.items()}

    def packed(self) -> Saved | None:
        """Returns the passes in use as plain data, or None if the iterable has not used a DataLoader."""
        packed = {n: self._open[n][0].packed() | {BATCHING: tuple(each)} for n, each in self.batchings().items()}
        self._drop_unkept()
        packed |= {number: found.packed() for number, found in self._kept.items()}
        return (self._count, packed) if self._count else None

    # --- fast-forwarding -----------------------------------------------------------------------------------

    def go_back_to(self, saved: Saved | None, *, skips: bool) -> None:
        """Starts a replay in which passes begin as they did originally.

        With ``skips``, placeholders replace some of the batches.
        """
        self._saved, self._skips, self.has_skipped = saved or (0, {}), skips, False
        for number, (found, iterator) in self._open.items():
            self._prepare(number, found, iterator())

    def go_on_to(self, saved: Saved | None) -> None:
        """Replaces the target of the running replay."""
        self.go_back_to(saved, skips=self._skips)

    def _prepare(self, number: int, found: Pass, sized: Any) -> None:
        if number < self._saved[0]:
            found.go_back_to(self._saved[1].get(number), _length(sized) if found.can_skip else 0, skips=self._skips)

    @property
    def next_saved(self) -> Mapping[str, Any] | None:
        """The saved position of the pass that begins next."""
        return self._saved[1].get(self._count)

    def in_place_of_pass(self, loader: Any) -> Iterator[Any] | None:
        """Returns placeholder batches for a pass that ended before the target position, or None if it must run."""
        kind = kind_of_loader(loader)
        if self._count >= self._saved[0] or self.next_saved or kind not in self._stand_ins or not _length(loader):
            return None
        self._count += 1
        return map(self.stand_in, itertools.repeat(kind, _length(loader)))

    def offer_stand_in(self, kind: str, batch: Any) -> None:
        """Caches ``batch`` as the placeholder for this ``kind`` of loader, unless it already has a placeholder."""
        self._stand_ins.setdefault(kind, batch)

    def stand_in(self, kind: str) -> Any:
        """Returns the cached batch for this ``kind`` of loader as a placeholder for a skipped batch."""
        self._uses[kind] = self._uses.get(kind, 0) + 1
        self.has_skipped = True
        return self._stand_ins[kind]

    def arrive(self) -> bool:
        """Finishes fast-forwarding. Returns False if the indices differ or a wrapper has cached the placeholders."""
        uses = ((kind, count) for kind, count in self._uses.items() if count >= FEWEST_SKIPPED)
        # The dict and the argument refer to a stand-in too.
        self.are_kept = any(sys.getrefcount(self._stand_ins[kind]) - 2 >= count for kind, count in uses)
        self._saved, self._stand_ins, self._uses = (0, {}), {}, {}
        return all([found.arrive() for found in self]) and not self.are_kept  # noqa: C419 - each has to arrive


def _length(sized: Any) -> int:
    try:
        return len(sized)
    except TypeError:  # a sampler need not have one
        return 0


def _digest_of_indices(indices: Any) -> int:
    try:
        return zlib.crc32(array.array("q", indices)) if type(indices) is list else digest_of_batch(indices)
    except (TypeError, OverflowError):
        return digest_of_batch(indices)
