"""Whatever the loader and the moment of a fault: the batches and generators of an undisturbed run, or a true note."""

from __future__ import annotations

import itertools
import queue
import random
import threading
import weakref

import numpy as np
import pytest
import torch
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, IterableDataset, RandomSampler

import seamark
from seamark._state.loaders import replay
from seamark._state.loaders.batches import Epoch
from seamark._worker.activity.canaries import worker_page
from support.one_rank import new_process
from support.proofs import size
from support.samples import Augmented, Counted, Stream, WithHiddenCount, WithOwnGenerator

pytestmark = pytest.mark.filterwarnings("ignore:This DataLoader will create")


class Fault(Exception):
    pass


@pytest.fixture(autouse=True)
def _own_process(monkeypatch):
    monkeypatch.setattr("seamark.inprocess.call_wrapper.CallWrapper.next_place", lambda _: (0, 0))
    yield
    new_process()


class CountingPasses:
    """As Fabric's wrapper."""

    def __init__(self, loader):
        self.loader, self.passes = loader, 0

    def __iter__(self):
        getattr(self.loader.sampler, "set_epoch", int)(self.passes)
        self.passes += 1
        yield from self.loader


class LoadingAhead:
    """As timm's prefetcher, which also draws for each batch."""

    def __init__(self, loader):
        self.loader = loader

    def __iter__(self):
        ahead = None
        for batch in self.loader:
            ahead, ready = batch + random.random(), ahead
            if ready is not None:
                yield ready
        yield ahead


class Limited:
    def __init__(self, loader):
        self.loader = loader

    def __iter__(self):
        return itertools.islice(self.loader, 9)


class Twice:
    """It keeps its batches, and hands them out again."""

    def __init__(self, loader):
        self.loader = loader

    def __iter__(self):
        return itertools.islice(itertools.cycle(self.loader), 18)


class InAThread:
    def __init__(self, loader):
        self.loader = loader

    def __iter__(self):
        batches = []
        thread = threading.Thread(target=lambda: batches.extend(self.loader))
        thread.start(), thread.join()
        return iter(batches)


class DrawnForEachBatch:
    def __len__(self):
        return 12

    def __iter__(self):
        return (random.sample(range(24), 2) for _ in range(12))


def case_of(seed: int) -> dict:
    choose = random.Random(seed).choice
    workers = choose([0, 0, 1, 2, 3])
    return {
        "data": choose([Augmented, Augmented, Augmented, WithOwnGenerator, WithHiddenCount, Stream]),
        "workers": workers,
        "persistent": bool(workers) and choose([False, True]),
        # A spawned worker takes seconds to import torch.
        "start": choose(["fork"] * size(10**4, 20) + ["spawn", "forkserver"]) if workers else None,
        "order": choose(["plain", "shuffle", "generator", "distributed", "batches", "drawn"]),
        "drop_last": choose([False, True]),
        "wrapper": choose([None, None, CountingPasses, LoadingAhead, Limited, Twice, InAThread]),
        "evaluation": choose([None, "plain", "persistent", "persistent, left early"]),
        "break_at": choose([None, None, 7]),
        "loop": choose(["epoch", "epoch", "data"]),
        "faults": [choose(range(1, 18)), choose(range(1, 4))],
    }


def loader_of(case: dict):
    data = case["data"](25)
    options = {"batch_size": 2, "drop_last": case["drop_last"]}
    orders = {
        "plain": lambda: options,
        "shuffle": lambda: options | {"shuffle": True},
        "generator": lambda: options | {"shuffle": True, "generator": torch.Generator().manual_seed(3)},
        "distributed": lambda: options | {"sampler": DistributedSampler(data, 1, 0)},
        "batches": lambda: {"batch_sampler": BatchSampler(RandomSampler(data), 2, case["drop_last"])},
        "drawn": lambda: {"batch_sampler": DrawnForEachBatch()},
    }
    workers = {"num_workers": case["workers"], "persistent_workers": case["persistent"]}
    given = orders["plain" if isinstance(data, IterableDataset) else case["order"]]()
    loader = DataLoader(data, **given, **workers, multiprocessing_context=case["start"])
    return case["wrapper"](loader) if case["wrapper"] else loader


def train(case: dict, *, is_tracked: bool, fault_at: int = 0) -> list:
    """Returns all that the script has got from its loaders and generators."""
    new_process()
    for set_seed in (torch.manual_seed, random.seed, np.random.seed):
        set_seed(5)
    loader, seen, steps = loader_of(case), [], queue.SimpleQueue()
    workers = {"num_workers": 2, "persistent_workers": True} if "persistent" in (case["evaluation"] or "") else {}
    held_out = DataLoader(Augmented(16), 2, **workers)
    state = seamark.track(None, seen=seen, max_overhead=None) if is_tracked else None

    def step(batch):
        seen.append((batch.tolist(), torch.rand(1).item(), random.random(), np.random.rand()))
        steps.put(None)
        if steps.qsize() == fault_at:
            raise Fault
        if case["evaluation"] and len(seen) % 6 == 0:
            seen.extend(
                batch.tolist() for batch in itertools.islice(held_out, 2 if "early" in case["evaluation"] else 9)
            )

    if case["loop"] == "data":
        batches = state.data(loader) if state else endless(loader)
        for _ in state.steps(24) if state else range(24):
            step(next(batches))
        return seen
    for _ in state.epochs(3) if state else range(3):
        taken = 0
        for batch in state.epoch(loader) if state else loader:
            step(batch)
            if (taken := taken + 1) == case["break_at"]:
                break
    return seen


def endless(loader):
    for epoch in itertools.count():
        getattr(getattr(loader, "sampler", None), "set_epoch", int)(epoch)
        yield from loader


def check(case: dict, caplog) -> None:
    for fault_at in case["faults"]:
        with pytest.raises(Fault):
            train(case, is_tracked=True, fault_at=fault_at)
    is_same = train(case, is_tracked=True) == train(case, is_tracked=False)
    # A loop that is left early never comes to the batches that its loader has kept.
    is_left = case["break_at"] and case["loop"] == "epoch"
    is_told = "gives other batches" in caplog.text or ("when they are reused" in caplog.text and not is_left)
    assert is_same != is_told, f"{case} {caplog.text}"
    is_hard = case["data"] is WithHiddenCount or case["wrapper"] in (InAThread, Twice)
    assert is_same or is_hard, f"{case} {caplog.text}"


@pytest.mark.proof
@pytest.mark.parametrize("seed", range(size(10, 400)))
def test_any_loader_goes_on_with_the_same_batches_or_the_user_is_told(memory, caplog, seed: int) -> None:
    check(case_of(seed), caplog)


@pytest.mark.parametrize(
    "given",
    [
        {"wrapper": Twice, "data": Augmented, "workers": 0, "persistent": False, "start": None},
        {"wrapper": InAThread, "data": WithHiddenCount, "workers": 1, "persistent": True, "start": "fork"},
    ],
    ids=["kept batches have drawn between the steps", "a thread has used persistent workers"],
)
def test_batches_that_differ_only_long_after_the_fault_are_not_overlooked(memory, caplog, given: dict) -> None:
    check(case_of(0) | {"evaluation": None, "break_at": None, "loop": "epoch", "faults": [9]} | given, caplog)


@pytest.mark.parametrize("start", ["spawn", "forkserver"])
def test_workers_that_are_not_forked_get_their_generators_too(memory, caplog, start: str) -> None:
    plain = {"data": Augmented, "wrapper": None, "evaluation": None, "order": "shuffle", "break_at": None}
    check(case_of(0) | plain | {"workers": 1, "persistent": True, "start": start, "faults": [20]}, caplog)


@pytest.mark.parametrize("workers", [0, 2])
@pytest.mark.parametrize("wrapper", [lambda loader: loader, LoadingAhead])
def test_no_earlier_batch_is_loaded_but_the_first(workers: int, wrapper) -> None:
    def epoch(data):
        torch.manual_seed(0)
        return Epoch(wrapper(DataLoader(data, shuffle=True, num_workers=workers)), 0, 0)

    first, data = epoch(Counted(200)), Counted(200)
    last = list(itertools.islice(first, 150))[-1]
    again = epoch(data)
    assert again.go_before_last(first.position(), bool) == [last]
    assert len(list(again)) == 50
    assert data.loads.value == 52


def test_the_last_batch_of_a_wrapper_that_loads_ahead_needs_no_replay(caplog) -> None:
    first, again = (Epoch(LoadingAhead(DataLoader(Augmented(20))), 0, 0) for _ in range(2))
    last = list(itertools.islice(first, 20))[-1]
    assert torch.equal(*again.go_before_last(first.position(), bool), last)
    assert not caplog.text


def test_the_workers_end_with_the_loop_and_not_at_the_next_collection() -> None:
    first, again = (Epoch(DataLoader(Augmented(20), num_workers=1), 0, 0) for _ in range(2))
    list(itertools.islice(first, 10))
    again.go_before_last(first.position(), bool)
    iterators = [weakref.ref(first.iterator()), weakref.ref(again.iterator())]
    del first, again
    assert [iterator() for iterator in iterators] == [None, None]


def test_a_long_replay_is_announced_and_shows_that_it_goes_on(monkeypatch, caplog, capsys) -> None:
    for name in ("LONG_REPLAY", "SIGN_EVERY", "LINE_EVERY"):
        monkeypatch.setattr(replay, name, 0.0)
    new_process()
    for data in (Augmented(20), Stream(20)):
        first = Epoch(DataLoader(data), 0, 0)
        list(itertools.islice(first, 10))
        position = first.position()
        assert ("StatefulDataLoader" in caplog.text) == isinstance(data, Stream)
    pings = worker_page("").pings
    Epoch(DataLoader(Stream(20)), 0, 0).go_to(position, bool)
    assert worker_page("").pings == pings + 10
    assert "in state.epoch(): 9 of 10 batches" in capsys.readouterr().err
