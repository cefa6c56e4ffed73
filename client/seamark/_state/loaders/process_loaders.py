"""Tracks the persistent workers of all DataLoaders in the process, including evaluation loaders.

Persistent workers draw a random number when they start, and never again. Their own RNG state and what they have
changed in their datasets carry over from pass to pass. So a snapshot records the workers that were running, and a new
process starts them in that state at their next pass.
"""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from torch.utils.data import DataLoader

from seamark._base.ladder import Obstacle, Rung
from seamark._state.encoding import from_bytes
from seamark._state.known_losses import note_obstacle
from seamark._state.loaders.batch_digest import digest_of_batch
from seamark._state.loaders.counters import put_back_counters, put_back_shared_epochs
from seamark._state.loaders.endless import EndlessPass, living_loaders
from seamark._state.loaders.orders import put_back_orders
from seamark._state.loaders.passes import Pass, kind_of_loader, taking_passes, without_batch_size
from seamark._state.loaders.workers import CHANGES, States, Workers, without_changes
from seamark._state.random_numbers import put_back_random_numbers
from seamark._state.variables.kinds import attributes_of
from seamark._torch import data_loader
from seamark._torch.loader_sigterm import keep_workers_at_sigterm

BRIEF_BYTES = 1 << 20
AT_FIRST_PASS: list[Callable[[], None]] = []
"""The functions to call once, when the next pass over any loader begins."""


class SavedWorkers(NamedTuple):
    """The persistent workers of one loader. ``kind`` and ``digest`` tell it from the other loaders."""

    kind: str
    digest: int
    seed: int
    generators: dict[int, States]


class _Known:
    """A loader with persistent workers."""

    def __init__(self, loader: Any) -> None:
        self.loader, self.name = weakref.ref(loader), _name_of(loader)
        self.counted: tuple[int, int] = 0, 0
        """The id of the loader's pass and the number of batches that it had yielded, at the last snapshot."""
        self.is_stale = False
        """Whether a state was restored since the loader's last batch, so that its workers are out of date."""
        self.has_large_changes = False
        """Whether `workers_in_brief` leaves out changes of its workers."""

    def progress(self) -> tuple[int, int]:
        found = data_loader.watcher_of(data_loader.persistent_iterator(self.loader()))
        return id(found), found.handed if found else 0

    def keep_workers(self) -> None:
        """Takes the running workers for those of the restored state."""
        self.is_stale = False
        _claim(self)

    def has_owner(self) -> bool:
        """Whether the loader's current pass is already saved as part of a loop's position."""
        found = data_loader.watcher_of(data_loader.persistent_iterator(self.loader()))
        return found is not None and (passes := found.owner()) is not None and passes.is_in_snapshots


_known: dict[int, _Known] = {}
_unclaimed: list[tuple[SavedWorkers, list[weakref.ref[Any]]]] = []
"""Restored states of persistent workers that have not started a pass yet, each with its candidate loaders."""


@functools.cache
def watch_loaders() -> None:
    """Patches DataLoader so that a `Pass` tracks every later pass."""
    data_loader.watch_loaders(_begin_pass, _name_other_kind)
    keep_workers_at_sigterm()
    for loader in living_loaders():
        if data_loader.persistent_iterator(loader) is not None and type(loader).__iter__ is DataLoader.__iter__:
            _know(loader)


def running_workers() -> list[tuple[Any, ...]]:
    """Returns the states of persistent workers that no loop position covers, for ``Metadata.workers``."""
    found = []
    for known in list(_known.values()):
        before, known.counted = known.counted, known.progress()
        if known.is_stale and known.counted != before:
            # The script goes on with a pass that it has begun itself.
            known.keep_workers()
        iterator = data_loader.persistent_iterator(known.loader())
        if iterator is None or known.is_stale or known.has_owner():
            continue
        watcher = data_loader.watcher_of(iterator)
        states = dict(watcher.workers.latest) if watcher else {}
        # To wait for a loader from which each step takes a batch would undo its loading ahead.
        if watcher and (watcher.has_ended or known.counted == before or known.counted[0] != before[0]):
            states = watcher.workers.settled_states(iterator)
        known.has_large_changes = any(len(each.get(CHANGES, b"")) > BRIEF_BYTES for each in states.values())
        found.append((*known.name, data_loader.seed_of(iterator), states))
    return found + [
        tuple(saved) for saved, owners in _unclaimed if not owners or any(owner() is not None for owner in owners)
    ]


def workers_in_brief() -> list[tuple[Any, ...]]:
    """Returns `running_workers` without large changes in their datasets, for a record that any step may make."""
    return [(*others, without_changes(states, above=BRIEF_BYTES)) for *others, states in running_workers()]


def watch_omitted_workers() -> Callable[[], dict[int, str]]:
    """Watches the loaders whose workers lack their changes in the latest `workers_in_brief`.

    The result names those that have yielded batches since, outside of a training loop, by their ids.
    """
    watched = [(number, known, known.progress()) for number, known in _known.items() if known.has_large_changes]

    def used() -> dict[int, str]:
        return {
            number: f"the {type(loader.dataset).__name__} in the workers of a loader"
            for number, known, progress in watched
            if (loader := known.loader()) is not None and known.progress() != progress and not known.has_owner()
        }

    return used


def expect_workers(saved: Sequence[tuple[Any, ...]] | None) -> None:
    """Registers the worker states from ``Metadata.workers``, to be restored at each loader's next pass.

    ``saved`` is None if they are not known.
    """
    if saved is None:
        return
    living = [(_name_of(loader), loader) for loader in (living_loaders() if saved else ()) if loader.persistent_workers]
    _unclaimed[:] = [
        (SavedWorkers(*each), [weakref.ref(loader) for loader in _owners(SavedWorkers(*each), living)])
        for each in saved
    ]
    for known in list(_known.values()):
        known.is_stale, known.counted = not known.has_owner(), known.progress()


def _owners(saved: SavedWorkers, living: Sequence[tuple[tuple[str, int], Any]]) -> list[Any]:
    """Returns the loaders that have the name of ``saved``, or else those that differ only in the batch size."""
    alike = [(kind, loader) for (kind, digest), loader in living if digest == saved.digest]
    same = [loader for kind, loader in alike if kind == saved.kind]
    return same or [loader for kind, loader in alike if without_batch_size(kind) == without_batch_size(saved.kind)]


def keep_workers(loader: Any) -> None:
    """Notes that a restore has brought the loader's running pass to its position, and with it the workers."""
    if (known := _known.get(id(loader))) and known.is_stale:
        known.keep_workers()


def _begin_pass(loader: Any, iterate: Callable[[Any], Any]) -> Any:
    while AT_FIRST_PASS:
        AT_FIRST_PASS.pop()()
    passes = taking_passes()
    if passes and (stand_ins := passes.in_place_of_pass(loader)) is not None:
        return stand_ins
    saved = passes.next_saved if passes else None
    begin = from_bytes(saved["begin"]) if saved else None
    is_endless = data_loader.is_endless(loader)
    if loader.persistent_workers and not is_endless:
        _prepare_workers(loader, begin)
    if begin:
        put_back_counters(loader, begin["counters"])
        put_back_shared_epochs(loader, begin.get("shared epochs", {}))
        put_back_orders(loader, begin["orders"])
        put_back_random_numbers(begin["random"])
    workers, running = Workers(loader), None
    if (iterator := data_loader.persistent_iterator(loader)) is not None:
        if earlier := data_loader.watcher_of(iterator):
            workers = earlier.workers
        running = data_loader.seed_of(iterator), workers.settled_states(iterator)
        workers.forget_pass()
    found = EndlessPass(loader) if is_endless and not running else Pass(loader, workers, running)
    if passes:
        passes.prepare(found, loader)
    iterator = data_loader.begin_pass(loader, iterate, found, saved["seed"] if saved else None)
    if data_loader.watcher_of(iterator) is found:
        found.has_begun(iterator)
        if passes:
            passes.add(found, iterator)
    return iterator


def _prepare_workers(loader: Any, begin: dict[str, Any] | None) -> None:
    """After a restore, restarts the loader's persistent workers with their saved state, if there is any."""
    is_new, known = id(loader) not in _known, _know(loader)
    if not (begin or known.is_stale or is_new):
        return
    claimed, known.is_stale = _claim(known), False
    if claimed and not begin and _has_workers(loader, claimed):
        # Fast-forwarding already started these workers. New ones would lack other changes in their datasets.
        return
    if begin or claimed or not is_new:
        data_loader.stop_workers(loader)
    if running := begin["running"] if begin else claimed and claimed[2:]:
        starting = Pass(loader, Workers(loader), None)
        starting.workers.tell(data_loader.start_workers(loader, starting, running[0]), running[1])


def _has_workers(loader: Any, saved: SavedWorkers) -> bool:
    iterator = data_loader.persistent_iterator(loader)
    found = data_loader.watcher_of(iterator)
    return found is not None and found.has_ended and (found.seed, found.workers.settled_states(iterator)) == saved[2:]


def _claim(known: _Known) -> SavedWorkers | None:
    def fits(saved: SavedWorkers, owners: list[weakref.ref[Any]]) -> bool:
        # Without an owner, the loader is made later, or its data set has the name of a temporary file.
        return any(owner() is known.loader() for owner in owners) if owners else saved.kind == known.name[0]

    # Of two loaders that are alike, the one whose workers have the saved seed is the right one.
    running = data_loader.persistent_iterator(known.loader())
    seed = None if running is None else data_loader.seed_of(running)
    alike = [entry for entry in _unclaimed if fits(*entry)]
    if claimed := min(alike, key=lambda entry: (entry[0].digest != known.name[1], entry[0].seed != seed), default=None):
        _unclaimed[:] = [entry for entry in _unclaimed if entry is not claimed]
    return claimed[0] if claimed else None


def _know(loader: Any) -> _Known:
    if id(loader) not in _known:
        _known[id(loader)] = _Known(loader)
        weakref.finalize(loader, _known.pop, id(loader), None)
    return _known[id(loader)]


def _name_of(loader: Any) -> tuple[str, int]:
    return kind_of_loader(loader), digest_of_batch(attributes_of(loader.dataset) or loader.dataset)


def _name_other_kind(dataset: object) -> None:
    if taking_passes() is None:
        cause = f"the persistent workers that load {type(dataset).__name__}, which are not torch's own"
        note_obstacle(Obstacle(cause, Rung.REPLAY, is_certain=False))
