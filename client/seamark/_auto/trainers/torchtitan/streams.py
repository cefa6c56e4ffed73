"""The streams behind torchtitan's loaders: their true positions, and the buffers that no position covers.

A worker that is spawned, or comes from a fork server, imports this module. So it does not import torchtitan.
"""

from __future__ import annotations

import contextlib
import copy
import functools
from collections.abc import Callable, Iterator
from typing import Any

import datasets
from torch.utils.data import DataLoader, get_worker_info

from seamark._base.patching import replaced, wrapped

OF_LOADERS = ("torchtitan.", "torch.utils.data.", "grain.", "datasets.iterable_dataset")
"""The modules whose objects are traversed to find the stages of a loader's streaming dataset."""

_in_worker = contextlib.ExitStack()
"""The patches that last until this worker ends."""


@contextlib.contextmanager
def true_positions(loader: object) -> Iterator[None]:
    """In this block, the ``state_dict`` of ``loader`` has the position after the latest batch that it has yielded."""
    with contextlib.ExitStack() as patches:
        patches.enter_context(_keeping_loaded_positions())
        if isinstance(loader, DataLoader):
            begin = functools.partial(_begin_worker, loader.worker_init_fn)
            patches.enter_context(replaced(loader, worker_init_fn=begin))
        yield


def _begin_worker(of_script: Callable[[int], None] | None, number: int) -> None:
    if of_script:
        of_script(number)
    _in_worker.enter_context(_keeping_loaded_positions())
    dataset = get_worker_info().dataset
    if hasattr(dataset, "state_dict"):
        # The state has the dataset's own buffers, which the next batch may extend before another thread has sent it.
        _in_worker.enter_context(wrapped(dataset, state_dict=lambda state_dict: copy.deepcopy(state_dict())))


def _keeping_loaded_positions() -> contextlib.AbstractContextManager[None]:
    """Returns a context in which a streaming dataset reports its restored position right after loading it.

    Unpatched, the dataset reports its start until it yields a sample. A loader's workers query it just then, so they
    would repeat old samples after a second failure.
    """
    original_load = datasets.IterableDataset.load_state_dict

    def load(stream: Any, state: dict[str, Any]) -> None:
        original_load(stream, state)
        stream._state_dict = copy.deepcopy(state)

    return replaced(datasets.IterableDataset, load_state_dict=load)


def has_shuffle_buffer(loader: object) -> bool:
    """Whether a loader reads a stream of ``datasets`` on which ``shuffle`` was called."""
    waiting, seen = [loader], {id(loader)}
    while waiting:
        thing = waiting.pop()
        if type(thing).__name__ == "BufferShuffledExamplesIterable":
            return True
        new = {id(part): part for part in _stages_in(thing) if id(part) not in seen}
        seen.update(new)
        waiting.extend(new.values())
    return False


def _stages_in(thing: object) -> list[object]:
    if isinstance(thing, list | tuple):
        return list(thing)
    is_stage = any(kind.__module__.startswith(OF_LOADERS) for kind in type(thing).__mro__)
    return list(getattr(thing, "__dict__", {}).values()) if is_stage else []
