"""Hooks in the iterators and workers of torch's ``DataLoader``. What they do is decided in ``_state/loaders``."""

from __future__ import annotations

import copy
import itertools
import sys
import threading
import weakref
from collections.abc import Callable
from typing import Any, Protocol

import torch
from torch.utils.data import DataLoader
from torch.utils.data._utils import fetch, worker
from torch.utils.data.dataloader import (
    _BaseDataLoaderIter,
    _MultiProcessingDataLoaderIter,
    _SingleProcessDataLoaderIter,
)

from seamark._base.patching import patch
from seamark._torch.work_counts import LOADER_CALLS

PRIVATE_ITERATOR = "_iterator"
"""The attribute in which a loader keeps its persistent workers."""
_WATCHER = "_seamark_watcher"
_OWN_ITERATORS = (_SingleProcessDataLoaderIter, _MultiProcessingDataLoaderIter)

_beginning = threading.local()


class Watcher(Protocol):
    """Intercepts three methods of a DataLoader iterator. Each hook gets the original method as its last argument."""

    def next_batch(self, iterator: Any, original: Callable[[Any], Any]) -> Any:
        """Returns the next batch."""

    def next_indices(self, iterator: Any, original: Callable[[Any], Any]) -> Any:
        """Returns the sampler's next indices, which go to a worker if there are any."""

    def receive(self, iterator: Any, original: Callable[[Any], Any]) -> Any:
        """Returns the index of a task and the worker's result for it."""


def watch_loaders(begin: Callable[[Any, Callable[[Any], Any]], Any], of_other_kind: Callable[[Any], None]) -> None:
    """Patches DataLoader and its iterators so that a `Watcher` can intercept them. Call it only once.

    Args:
        begin: replaces ``DataLoader.__iter__``. It is called with the loader and the original method.
        of_other_kind: gets the data set of each loader that starts persistent workers in a way of its own.
    """
    iterate, make_iterator = DataLoader.__iter__, DataLoader._get_iterator

    def get_iterator(loader: Any) -> Any:
        if (reused := vars(_beginning).pop("reused", None)) is not None:
            vars(reused).clear()
            type(reused).__init__(reused, loader)
            return reused
        is_direct = getattr(_beginning, "loader", None) is None and is_endless(loader)
        return begin(loader, make_iterator) if is_direct else make_iterator(loader)

    class AfterSeed:
        """A descriptor that attaches the watcher and overrides the seed while an iterator is constructed.

        The constructor sets this attribute right after the seed. If the constructor were wrapped instead, torch's
        warnings would point at the wrapper.
        """

        def __set__(self, iterator: Any, is_persistent: bool) -> None:
            vars(iterator)["_persistent_workers"] = is_persistent
            loader, watcher, seed = getattr(_beginning, "loader", None) or (None, None, None)
            if loader is None or loader.dataset is not iterator._dataset or type(iterator) not in _OWN_ITERATORS:
                if is_persistent:
                    of_other_kind(iterator._dataset)
                return
            setattr(iterator, _WATCHER, watcher)
            if seed is not None:
                iterator._base_seed = seed

    patch(DataLoader, "__iter__", lambda loader: begin(loader, iterate))
    patch(DataLoader, "_get_iterator", get_iterator)
    _BaseDataLoaderIter._persistent_workers = AfterSeed()
    _hand_to_watcher(_BaseDataLoaderIter, "__next__", "next_batch")
    _hand_to_watcher(_BaseDataLoaderIter, "_next_index", "next_indices")
    _hand_to_watcher(_MultiProcessingDataLoaderIter, "_get_data", "receive")


def _hand_to_watcher(kind: type, name: str, method: str) -> None:
    original = getattr(kind, name)

    def watched(iterator: Any) -> Any:
        LOADER_CALLS[0] += 1
        watcher = getattr(iterator, _WATCHER, None)
        return original(iterator) if watcher is None else getattr(watcher, method)(iterator, original)

    patch(kind, name, watched)


def watcher_of(iterator: Any) -> Any:
    """Returns the watcher of a DataLoader iterator's current pass, or None if the pass started without one."""
    return getattr(iterator, _WATCHER, None) if issubclass(type(iterator), _BaseDataLoaderIter) else None


def begin_pass(loader: Any, iterate: Callable[[Any], Any], watcher: Watcher, seed: int | None) -> Any:
    """Returns the iterator of a new pass. Workers that start for it get this seed, unless it is None."""
    if (running := persistent_iterator(loader)) is not None:
        setattr(running, _WATCHER, watcher)
    before, _beginning.loader = getattr(_beginning, "loader", None), (loader, watcher, seed)
    try:
        return iterate(loader)
    finally:
        _beginning.loader = before


def begin_again(iterator: Any, loader: Any) -> None:
    """Begins a new pass over ``loader`` in the object ``iterator``, so that whatever refers to it gets that pass."""
    if isinstance(iterator, _MultiProcessingDataLoaderIter):
        iterator._shutdown_workers()
    if persistent_iterator(loader) is iterator:
        loader._iterator = None
    _beginning.reused = iterator
    try:
        DataLoader.__iter__(loader)
    finally:
        vars(_beginning).pop("reused", None)


def exhaust(iterator: Any) -> None:
    """Ends the pass of an iterator without persistent workers, and loads nothing."""
    iterator._sampler_iter = iter(())
    if isinstance(iterator, _MultiProcessingDataLoaderIter):
        iterator._shutdown_workers()
        iterator._rcvd_idx = iterator._send_idx


def is_endless(loader: Any) -> bool:
    """Whether ``loader`` defines its own epoch length over an infinite sampler."""
    has_own = type(loader).__len__ is not DataLoader.__len__ and type(loader).__iter__ is not DataLoader.__iter__
    is_indexed = has_own and not isinstance(loader.dataset, torch.utils.data.IterableDataset)
    is_own_kind = type(loader).__module__.startswith("accelerate.")
    return is_indexed and not is_own_kind and not hasattr(index_sampler(loader), "__len__")


def index_sampler(loader: Any) -> Any:
    """The sampler or batch sampler from which a loader's iterators take their indices."""
    return loader._index_sampler


def replace_iterator(loader: Any, attribute: str, watcher: Watcher, seed: int) -> Any:
    """Ends the iterator that a loader keeps in an attribute, and returns the new one in its place."""
    if isinstance(old := vars(loader).get(attribute), _MultiProcessingDataLoaderIter):
        old._shutdown_workers()
    vars(loader)[attribute] = new = begin_pass(loader, type(loader)._get_iterator, watcher, seed)
    return new


def take_indices(iterator: Any) -> None:
    """Takes the indices of a batch through the watcher, and loads nothing."""
    iterator._next_index()


def persistent_iterator(loader: Any) -> Any:
    """The iterator whose workers an earlier pass has left; None if there is none."""
    return getattr(loader, PRIVATE_ITERATOR, None) if getattr(loader, "persistent_workers", False) else None


def start_workers(loader: Any, watcher: Watcher, seed: int) -> Any:
    """Starts persistent workers, but uses neither the sampler nor any generator. Returns their iterator."""
    empty = copy.copy(loader)
    vars(empty).update(generator=torch.Generator(), sampler=(), batch_sampler=() if loader._auto_collation else None)
    loader._iterator = iterator = begin_pass(empty, type(loader)._get_iterator, watcher, seed)
    iterator._index_sampler = loader._index_sampler
    return iterator


def stop_workers(loader: Any) -> None:
    """Ends persistent workers, so that the next pass starts new ones."""
    if (running := persistent_iterator(loader)) is not None:
        running._shutdown_workers()
        loader._iterator = None


def has_stopped_workers(iterator: Any) -> bool:
    """Whether the workers of a multi-process iterator have been ended, which closes their queues."""
    return bool(iterator._shutdown)


def seed_of(iterator: Any) -> int:
    """Returns the base seed from which the iterator's workers derive their seeds."""
    return int(iterator._base_seed)


def pass_over_indices(iterator: Any, count: int, following: int) -> None:
    """Skips ``count`` batches of indices, and realigns the round-robin worker assignment to batch ``following``."""
    for _ in itertools.islice(iterator._sampler_iter, count):
        pass
    if workers := iterator._num_workers:
        iterator._worker_queue_idx_cycle = itertools.islice(itertools.cycle(range(workers)), following % workers, None)


def send(iterator: Any, number: int, message: object) -> None:
    """Appends ``message`` to the index queue of worker ``number``."""
    iterator._index_queues[number].put(message)


def end_promptly(iterator: Any) -> None:
    """Keeps the index queues alive until ``iterator`` is finalized, so that its workers exit promptly.

    Otherwise the garbage collector closes the queues first, and torch waits 5 s for each worker.
    """
    weakref.finalize(iterator, list.clear, list(iterator._index_queues)).atexit = False


def unanswered(iterator: Any) -> dict[int, int]:
    """Maps the index of each outstanding task to the id of its worker."""
    return {order: task[0] for order, task in iterator._task_info.items() if len(task) == 1}


def receive(iterator: Any) -> Any:
    """Waits for the next result from any worker, bypassing the iterator's bookkeeping."""
    return _MultiProcessingDataLoaderIter._get_data.__wrapped__(iterator)


def end_of_stream(number: int) -> Any:
    """Returns the sentinel with which worker ``number`` signals the end of its IterableDataset."""
    return worker._IterableDatasetStopIteration(number)


def collate_of_worker() -> Any:
    """Returns the collate function of the worker that calls this. torch has it only in a local variable."""
    frame: Any = sys._getframe()
    while frame and frame.f_code is not worker._worker_loop.__code__:
        frame = frame.f_back
    return frame and frame.f_locals.get("collate_fn")


def wrap_answers(wrap: Callable[[Any, Callable[[], Any]], Any], at_end: Callable[[int], Any]) -> None:
    """Patches this worker so that ``wrap`` gets each task and its fetch, and ``at_end`` replaces `end_of_stream`."""

    def wrap_fetch(kind: Any) -> None:
        original = kind.fetch

        def wrapped(fetcher: Any, indices: Any) -> Any:
            # A data set may use a loader of its own, whose fetcher has another data set.
            is_the_workers = fetcher.dataset is worker.get_worker_info().dataset
            return wrap(indices, lambda: original(fetcher, indices)) if is_the_workers else original(fetcher, indices)

        patch(kind, "fetch", wrapped)

    wrap_fetch(fetch._MapDatasetFetcher)
    wrap_fetch(fetch._IterableDatasetFetcher)
    worker._IterableDatasetStopIteration = at_end
