"""What the workers of a loader change in their datasets survives a failure."""

from __future__ import annotations

import itertools
import random
import re
from collections import deque
from typing import ClassVar

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, Dataset, Subset

from seamark._base.ladder import Rung
from seamark._state.known_losses import forget_losses, forget_obstacles, known_losses, known_obstacles
from seamark._state.loaders import worker_changes
from seamark._state.loaders.batches import Epoch
from seamark._state.loaders.drift import Drift
from seamark._state.loaders.process_loaders import expect_workers, running_workers, watch_loaders
from seamark._state.loaders.workers import CHANGES
from seamark._worker.errors.suspects import SUSPECTS
from support.one_rank import new_process
from support.samples import Augmented, Counted, CountingCollate, Remembering, RotatingStream, SharedEpochs, ToldTheEpoch

pytestmark = pytest.mark.filterwarnings("ignore:This DataLoader will create", "ignore:.*use of fork")


@pytest.fixture(autouse=True)
def _own_process(monkeypatch):
    monkeypatch.setattr(SUSPECTS, "possible", ())
    watch_loaders()
    forget_losses()
    forget_obstacles()
    yield
    forget_obstacles()
    new_process()


def loader_of(data, workers: int = 2, start: str = "fork", **options) -> DataLoader:
    torch.manual_seed(1)
    return DataLoader(data, num_workers=workers, multiprocessing_context=start, **options)


def as_lists(batches) -> list:
    return [batch.tolist() for batch in batches]


def check_resume_in_third_epoch(make, taken: int = 17) -> DataLoader:
    """Compares the rest of that epoch and the following one with an undisturbed run. Returns the resumed loader."""
    loader = make()
    for number in range(3):
        getattr(loader.dataset, "set_epoch", int)(number)
        epoch = Epoch(loader, 0, 0)
        list(itertools.islice(epoch, taken if number == 2 else None))
    position = epoch.position()
    wanted = as_lists(epoch)
    states = torch.get_rng_state()
    wanted += as_lists(loader)
    new_process()
    loader = make()
    getattr(loader.dataset, "set_epoch", int)(2)
    epoch = Epoch(loader, 0, 0)
    epoch.go_before_last(position, bool)
    found = as_lists(epoch)
    torch.set_rng_state(states)
    assert found + as_lists(loader) == wanted
    assert (known_losses(), known_obstacles(), SUSPECTS.possible) == ((), (), ())
    return loader


@pytest.mark.parametrize("is_persistent", [False, True])
@pytest.mark.parametrize("data", [Remembering, ToldTheEpoch, RotatingStream, SharedEpochs])
def test_a_resumed_loader_gives_the_same_batches(data, is_persistent: bool) -> None:
    workers = 1 if data is SharedEpochs else 2
    check_resume_in_third_epoch(lambda: loader_of(data(24), workers, persistent_workers=is_persistent))


def test_the_state_of_a_collate_function_is_restored() -> None:
    check_resume_in_third_epoch(lambda: loader_of(Augmented(24), collate_fn=CountingCollate(), persistent_workers=True))


def test_the_workers_of_a_fork_server_get_their_changes_too() -> None:
    check_resume_in_third_epoch(lambda: loader_of(Remembering(24), 1, "forkserver", persistent_workers=True))


@pytest.mark.parametrize("left_after", [None, 3])
@pytest.mark.parametrize("data", [Remembering, RotatingStream])
def test_the_workers_of_an_evaluation_keep_their_changes(data, left_after: int | None) -> None:
    loader = loader_of(data(12), persistent_workers=True)
    list(itertools.islice(loader, left_after))
    saved = running_workers()
    wanted = as_lists(loader)
    del loader
    new_process()
    loader = loader_of(data(12), persistent_workers=True)
    expect_workers(saved)
    assert as_lists(loader) == wanted


def test_workers_that_change_nothing_save_nothing_and_skip_their_batches() -> None:
    loader = check_resume_in_third_epoch(lambda: loader_of(Counted(40), persistent_workers=True), taken=30)
    assert loader.dataset.loads.value == 12 + 40
    ((*_, states),) = running_workers()
    assert [CHANGES in each for each in states.values()] == [False, False]


def test_changes_that_would_fill_the_memory_are_an_obstacle(monkeypatch) -> None:
    monkeypatch.setattr(worker_changes, "MEMORY_SHARE", 0.0)
    loader = loader_of(Remembering(8), 1, persistent_workers=True)
    list(loader)
    ((*_, states),) = running_workers()
    assert CHANGES not in states[0]
    assert SUSPECTS.possible == ("the workers that load Remembering",)
    assert known_obstacles() == (("the changes of the workers that load Remembering", Rung.REPLAY, False),)


class Matching(Dataset):
    def __init__(self, matches) -> None:
        self.matches = matches

    def __len__(self) -> int:
        return 4

    def __getitem__(self, index: int) -> int:
        if type(self.matches) is dict:
            self.matches[index] = re.match("a", "a")
        else:
            self.matches.append(re.match("a", "a"))
        return index


@pytest.mark.parametrize(("kind", "count"), [(list, 1), (deque, 1), (dict, 0)])
def test_a_history_that_cannot_be_saved_is_an_obstacle_and_a_cache_is_none(kind, count: int) -> None:
    loader = loader_of(Matching(kind()), 1, persistent_workers=True)
    list(loader)
    running_workers()
    assert len(known_obstacles()) == count


class Visited(Dataset):
    """Counts the visits of each sample in places that a sample of the data misses."""

    def __init__(self, place: str) -> None:
        self.place = place
        self.array = np.zeros(17 << 20, np.uint8)
        self.items = [[0] for _ in range(1_000)]

    def __len__(self) -> int:
        return 24

    def __getitem__(self, index: int) -> int:
        counts, at = (self.array, index + 1) if self.place == "array" else (self.items[index + 1], 0)
        counts[at] += 1
        return int(counts[at])


@pytest.mark.parametrize("place", ["array", "items"])
def test_a_few_changes_in_large_data_are_saved(place: str) -> None:
    check_resume_in_third_epoch(lambda: loader_of(Visited(place), 1, persistent_workers=True))


NOTES: list[int] = []


class Holder:
    shared: ClassVar[list[int]] = []

    def __init__(self) -> None:
        self.count = 0
        self.file = None
        self.cache = dict.fromkeys(range(100))
        self.recent = deque(range(4), maxlen=4)
        self.order = list(range(1000))
        self.array = np.arange(1000)
        self.tensor = torch.zeros(4)
        self.generator = random.Random(0)

    def note_globally(self) -> None:
        NOTES.append(0)


DRIFTS = {
    "a counter": (lambda data, n: setattr(data, "count", n), True),
    "a long dict": (lambda data, n: data.cache.update({-n - 1: n}), True),
    "a full deque": (lambda data, n: data.recent.append(n), True),
    "a shuffled list": (lambda data, _: data.generator.shuffle(data.order), True),
    "a shuffled array": (lambda data, n: np.random.default_rng(n).shuffle(data.array), True),
    "a tensor": (lambda data, _: data.tensor.add_(1), True),
    "a global variable": (lambda data, _: data.note_globally(), True),
    "an attribute of the class": (lambda data, _: data.shared.append(0), True),
    "a file that is opened once": (lambda data, _: setattr(data, "file", data.file or object()), False),
    "an RNG, which each batch reports": (lambda data, _: data.generator.random(), False),
}


@pytest.mark.parametrize(("load", "is_found"), DRIFTS.values(), ids=DRIFTS)
def test_a_change_after_the_first_batch_is_a_drift(load, is_found: bool) -> None:
    data = Holder()
    drift = Drift([Subset(data, [0])])
    for number in range(2):
        load(data, number)
        drift.after_batch()
    assert drift.is_found == is_found
