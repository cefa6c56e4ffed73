"""Whatever the loader and the moment of a fault: the batches and generators of an undisturbed run, or a known loss."""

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
from seamark._base.job_settings import ACCEPT_DIFFERENCE
from seamark._state.known_losses import forget_losses, known_losses
from seamark._state.loaders import replay
from seamark._state.loaders.batches import Epoch
from seamark._state.random_numbers import get_random_numbers, put_back_random_numbers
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
    # A loss would otherwise end the process, for the next rung of the ladder.
    monkeypatch.setenv(ACCEPT_DIFFERENCE.name, "1")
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
    forget_losses()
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


def check(case: dict) -> None:
    losses: list[str] = []
    for fault_at in case["faults"]:
        with pytest.raises(Fault):
            train(case, is_tracked=True, fault_at=fault_at)
        losses += known_losses()
    found = train(case, is_tracked=True)
    losses += known_losses()
    is_same = found == train(case, is_tracked=False)
    assert is_same != bool(losses), f"{case} {losses}"
    is_hard = case["data"] is WithHiddenCount or case["wrapper"] is InAThread
    assert is_same or is_hard, f"{case} {losses}"


@pytest.mark.proof
@pytest.mark.parametrize("seed", range(size(10, 400)))
def test_any_loader_goes_on_with_the_same_batches_or_the_loss_is_known(memory, seed: int) -> None:
    check(case_of(seed))


@pytest.mark.parametrize(
    "given",
    [
        {"wrapper": Twice, "data": Augmented, "workers": 0, "persistent": False, "start": None},
        {"wrapper": InAThread, "data": WithHiddenCount, "workers": 1, "persistent": True, "start": "fork"},
    ],
    ids=["kept batches have drawn between the steps", "a thread has used persistent workers"],
)
def test_batches_that_differ_only_long_after_the_fault_are_not_overlooked(memory, given: dict) -> None:
    check(case_of(0) | {"evaluation": None, "break_at": None, "loop": "epoch", "faults": [9]} | given)


@pytest.mark.parametrize("start", ["spawn", "forkserver"])
def test_workers_that_are_not_forked_get_their_generators_too(memory, start: str) -> None:
    plain = {"data": Augmented, "wrapper": None, "evaluation": None, "order": "shuffle", "break_at": None}
    check(case_of(0) | plain | {"workers": 1, "persistent": True, "start": start, "faults": [20]})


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


def remembering(loader):
    kept = []
    for batch in loader:
        kept.append(batch)
        yield batch
    while True:
        yield from reversed(kept)


class Beside:
    """A short loader that is repeated beside a long one."""

    def __init__(self, repeat, size: int, workers: int = 0):
        self.repeat = repeat
        self.few = DataLoader(Augmented(size), shuffle=True, num_workers=workers, multiprocessing_context=fork(workers))
        self.many = DataLoader(Counted(60), shuffle=True)

    def __iter__(self):
        return zip(self.many, self.repeat(self.few), strict=False)


def fork(workers: int) -> str | None:
    return "fork" if workers else None


def steps_over(epoch, count: int = 60) -> list:
    """Returns the next batches as lists. Each step draws random numbers, as dropout does."""
    return [
        [part.tolist() for part in batch]
        for batch in itertools.islice(epoch, count)
        if torch.rand(3).sum() + random.random() + np.random.rand()
    ]


def rest_after_resume(make, taken: int, *, saves_each_step: bool = False) -> tuple[list, list, Epoch]:
    """Returns the batches after the first ``taken`` without a fault and after one, and the resumed epoch."""
    forget_losses()
    first, again = Epoch(make(), 0, 0), Epoch(make(), 0, 0)
    for _ in range(taken):
        steps_over(first, 1)
        if saves_each_step:
            first.position()
    position, states = first.position(), get_random_numbers()
    wanted = steps_over(first)
    again.go_before_last(position, bool)
    put_back_random_numbers(states)
    return wanted, steps_over(again), again


@pytest.mark.parametrize("repeat", [itertools.cycle, remembering])
@pytest.mark.parametrize(("size", "taken", "workers"), [(2, 41, 0), (13, 9, 0), (13, 40, 0), (13, 40, 1)])
def test_the_batches_that_a_wrapper_keeps_are_loaded_as_before(repeat, size: int, taken: int, workers: int) -> None:
    wanted, found, again = rest_after_resume(lambda: Beside(repeat, size, workers), taken)
    assert found == wanted
    assert not known_losses()
    assert again.loader.many.dataset.loads.value == 60 - taken + 2


def test_random_items_that_a_cycle_keeps_without_their_loader_are_a_known_loss() -> None:
    def repeat(loader):
        return itertools.cycle(batch + 1 for batch in loader)

    # The last batch before the position is the first one of the cycle, which is repeated exactly.
    wanted, found, _ = rest_after_resume(lambda: Beside(repeat, 4), 41)
    assert found != wanted
    assert known_losses()


class InexactState(DataLoader):
    """As litdata's mixture: its state is not exact, and after loading one it does not begin the next epoch."""

    epoch, start, is_restored = 0, 0, False

    def __iter__(self):
        if not self.is_restored:
            self.epoch += 1
            self.start = 0
        for self.taken in range(self.start + 1, 30):  # noqa: B020
            yield [torch.tensor([self.epoch, self.taken])]

    def state_dict(self):
        return self.epoch, self.taken - 1

    def load_state_dict(self, state):
        self.epoch, self.start = state
        self.is_restored = True


def test_a_state_that_has_proved_inexact_leaves_nothing_behind() -> None:
    wanted, found, _ = rest_after_resume(lambda: InexactState([]), 14, saves_each_step=True)
    assert (found, known_losses()) == (wanted, ())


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
