"""A position that was saved with one batch size continues after the same samples with another."""

from __future__ import annotations

import itertools
import pickle
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import pytest
import torch
from torch.utils.data import BatchSampler, DataLoader, Dataset, DistributedSampler, IterableDataset, RandomSampler
from torchdata.stateful_dataloader import StatefulDataLoader

from seamark._auto.adapters.user_changes import about_step_size
from seamark._state.known_losses import forget_losses, known_losses
from seamark._state.loaders.batches import Batches, Epoch
from seamark._state.loaders.positions import Division, fitted
from seamark._state.loaders.process_loaders import expect_workers, running_workers, watch_loaders
from seamark._state.loaders.resizing import RESIZING
from seamark._state.loaders.samples import BATCHING
from seamark._state.loop_position import packed_position, unpacked_position
from seamark._state.schema import Position
from seamark._state.step_size import StepMeter, StepSize

pytestmark = pytest.mark.filterwarnings("ignore")
COUNT = 150
NEXT_SAMPLE = "continues with the next sample"


@pytest.fixture(autouse=True)
def told(monkeypatch) -> list[str]:
    """The notes for the user, also those that this process has shown before."""
    notes: list[str] = []
    for module in ("batches", "positions", "resizing"):
        monkeypatch.setattr(f"seamark._state.loaders.{module}.tell_user", notes.append)
    monkeypatch.setattr(RESIZING, "sizes", None)
    return notes


class Numbers(Dataset[int]):
    loaded = 0

    def __len__(self) -> int:
        return COUNT

    def __getitem__(self, index: int) -> int:
        Numbers.loaded += 1
        return index


class Stream(IterableDataset[int]):
    def __iter__(self) -> Iterator[int]:
        return iter(torch.randperm(COUNT).tolist())


class ByLength(RandomSampler):
    def __init__(self, batch_size: int) -> None:
        super().__init__(Numbers())
        self.batch_size = batch_size


class OwnBatches(BatchSampler):
    pass


def shuffled(size: int, **more: Any) -> DataLoader[int]:
    return DataLoader(Numbers(), size, shuffle=True, **more)


def ahead(loader: Iterable[Any]) -> Iterator[Any]:
    batches = iter(loader)
    last = next(batches)
    for batch in batches:
        yield last
        last = batch
    yield last


def repeated(loader: Iterable[Any]) -> Iterator[Any]:
    for _ in range(3):
        yield from loader


def grouped(loader: Iterable[Any], count: int) -> Iterator[Any]:
    batches = iter(loader)
    while group := list(itertools.islice(batches, count)):
        yield torch.cat(group)


class Header:
    """Stands for the header of a loop, which hides its loader and is evaluated for each pass."""

    def __init__(self, make: Callable[[int], Iterable[Any]], size: int) -> None:
        self._make, self._size = make, size

    def __iter__(self) -> Iterator[Any]:
        return iter(self._make(self._size))


ITERABLES: dict[str, Callable[[int], Iterable[Any]]] = {
    "a loader": shuffled,
    "workers": lambda size: shuffled(size, num_workers=2),
    "a generator of its own": lambda size: shuffled(size, generator=torch.Generator().manual_seed(3)),
    "a DistributedSampler": lambda size: DataLoader(Numbers(), size, sampler=DistributedSampler(Numbers(), 1, 0)),
    "a stream": lambda size: DataLoader(Stream(), size),
    "a wrapper that loads ahead": lambda size: ahead(shuffled(size)),
    "zip": lambda size: map(torch.stack, zip(shuffled(size), shuffled(size), strict=True)),
    "groups for each update": lambda size: grouped(shuffled(size), 12 // size),
    "groups of two": lambda size: grouped(shuffled(size), 2),
}


def samples(batches: Iterable[torch.Tensor]) -> list[Any]:
    return [sample for batch in batches for sample in batch.t().tolist()]


def saved_after(epoch: Epoch[Any], used: int, *, is_last_unused: bool) -> tuple[Position, list[Any]]:
    """Returns the position after ``used`` samples, and the samples that an undisturbed run takes from there."""
    seen: list[Any] = []
    while len(seen) < used:
        seen += samples([next(epoch)])
    last = [next(epoch)] if is_last_unused else []
    position = pickle.loads(pickle.dumps(Position(*packed_position(epoch))))
    return position._replace(is_last_unused=is_last_unused), samples([*last, *epoch])


def first_run(loader: Iterable[Any], used: int, *, is_last_unused: bool = True) -> tuple[Position, list[Any]]:
    torch.manual_seed(1)
    found = saved_after(Epoch(loader, 0, 0), used, is_last_unused=is_last_unused)
    torch.manual_seed(2)
    return found


def resumed(loader: Iterable[Any], position: Position) -> list[Any]:
    epoch = Epoch(loader, 0, 0)
    return samples([*epoch.go_before_last(position, bool), *epoch])


@pytest.mark.parametrize("is_last_unused", [True, False], ids=["for", "next"])
@pytest.mark.parametrize(("before", "now"), [(6, 3), (3, 6), (6, 4)])
@pytest.mark.parametrize("make", ITERABLES.values(), ids=ITERABLES)
def test_the_same_samples_follow(make, before: int, now: int, is_last_unused: bool, told) -> None:
    position, rest = first_run(Header(make, before), 96, is_last_unused=is_last_unused)
    assert resumed(Header(make, now), position) == rest
    assert [NEXT_SAMPLE in text for text in told] == [True]


@pytest.mark.parametrize("is_last_unused", [True, False], ids=["for", "next"])
@pytest.mark.parametrize(("before", "now"), [(8, 4), (4, 8)])
@pytest.mark.parametrize("used", [8, 144, COUNT, COUNT + 8, 2 * COUNT + 96])
def test_a_repeated_loader_with_a_short_last_batch(used: int, before: int, now: int, is_last_unused: bool, told):
    def make(size: int) -> Iterator[Any]:
        return repeated(shuffled(size))

    position, rest = first_run(Header(make, before), used, is_last_unused=is_last_unused)
    # The next pass shuffles with the restored RNG state, which a position does not have.
    in_pass = (COUNT - used) % COUNT or COUNT * is_last_unused
    following = resumed(Header(make, now), position)
    assert (following[:in_pass], len(following)) == (rest[:in_pass], len(rest))
    assert [NEXT_SAMPLE in text for text in told] == [True]


@pytest.mark.parametrize("used", [0, 6, 144])
def test_the_first_and_the_last_batch(used: int) -> None:
    position, rest = first_run(Header(shuffled, 6), used)
    assert resumed(Header(shuffled, 2), position) == rest


def test_a_last_batch_that_the_new_size_drops_is_not_replaced_by_an_earlier_one() -> None:
    def make(size: int) -> DataLoader[int]:
        return shuffled(size, drop_last=True)

    position, _ = first_run(Header(make, 4), 144)
    assert resumed(Header(make, 8), position) == []


def test_the_earlier_samples_are_not_loaded() -> None:
    position, _ = first_run(Header(shuffled, 4), 120)
    Numbers.loaded = 0
    Epoch(Header(shuffled, 2), 0, 0).go_before_last(position, bool)
    assert Numbers.loaded <= 3 * 2


def test_a_converted_position_survives_a_failure_and_another_change(told) -> None:
    position, rest = first_run(Header(shuffled, 8), 96)
    for size, notes in ((4, 1), (4, 1), (2, 2)):
        epoch = Epoch(Header(shuffled, size), 0, 0)
        last = epoch.go_before_last(position, bool)
        position = Position(*packed_position(epoch))
        assert samples([*last, *epoch]) == rest
        assert position.taken in position.digests
        assert [NEXT_SAMPLE in text for text in told] == [True] * notes


@pytest.mark.parametrize("kind", [DataLoader, StatefulDataLoader])
def test_the_loaders_of_track_and_of_trainers(kind: type, told) -> None:
    def make(size: int) -> Any:
        return kind(Numbers(), size, shuffle=True, generator=torch.Generator().manual_seed(3))

    position, rest = first_run(make(6), 96)
    loader = make(3)
    assert resumed(loader, unpacked_position(tuple(position), loader, repeats=1, call="it")) == rest
    endless, loader = Batches(make(6), None, None, 0), make(3)
    endless.skip(25 + 10)
    again = Batches(loader, unpacked_position(packed_position(endless), loader, repeats=0, call="it"), None, 0)
    assert samples(itertools.islice(again, 60)) == samples(itertools.islice(endless, 30))
    assert all(NEXT_SAMPLE in text for text in told)


def test_a_loader_of_accelerate_continues_with_the_next_sample_on_fewer_ranks(told) -> None:
    data_loader = pytest.importorskip("accelerate.data_loader")

    def shard(rank: int, ranks: int) -> Any:
        loader = DataLoader(range(48), 2, shuffle=True)
        return data_loader.prepare_data_loader(
            loader, num_processes=ranks, process_index=rank, rng_types=[], use_seedable_sampler=True, data_seed=5
        )

    forget_losses()
    used = [sample for rank in range(3) for sample in samples(itertools.islice(shard(rank, 3), 4))]
    epoch = Batches(shard(0, 3), None, None, 0)
    epoch.skip(4)
    position = epoch.position()._replace(division=tuple(Division.of(shard(0, 3), 3)))
    taken = fitted(position, shard(0, 2), Division.of(shard(0, 2), 2)).taken
    rest = [sample for rank in range(2) for sample in samples(itertools.islice(shard(rank, 2), taken, None))]
    assert sorted(used + rest) == list(range(48))
    assert told == []
    assert not known_losses()


def test_samples_that_fill_no_whole_batch_are_repeated_and_counted(told) -> None:
    position, rest = first_run(Header(shuffled, 3), 99)
    assert resumed(Header(shuffled, 6), position)[3:] == rest
    assert "from 3 to 6: in the interrupted pass of state.epoch(), 3 samples are repeated, and none" in told[0]


@pytest.mark.parametrize(
    "make",
    [
        lambda size: DataLoader(Numbers(), size, sampler=ByLength(size)),
        lambda size: DataLoader(Numbers(), batch_sampler=OwnBatches(RandomSampler(Numbers()), size, drop_last=False)),
        lambda size: DataLoader(Stream(), size, num_workers=2),
        lambda size: zip(shuffled(size), DataLoader(Numbers(), 2), strict=False),
    ],
    ids=["a sampler with a size", "a batch sampler", "a stream with workers", "one loader of two"],
)
def test_an_order_that_may_depend_on_the_size_is_named(make, told) -> None:
    epoch = Epoch(Header(make, 6), 0, 0)
    list(itertools.islice(epoch, 9))
    Epoch(Header(make, 3), 0, 0).go_before_last(epoch.position(), bool)
    assert ["samples may be repeated or left out" in text for text in told] == [True]


def test_a_position_of_an_earlier_release_still_says_that_the_batches_differ() -> None:
    forget_losses()
    position, _ = first_run(Header(shuffled, 6), 96)
    del position.passes[1][0][BATCHING]
    resumed(Header(shuffled, 3), position)
    assert known_losses() == ("the position of the loader of Numbers in state.epoch()",)


def test_the_persistent_workers_of_an_evaluation_draw_no_second_seed() -> None:
    watch_loaders()
    loader = DataLoader(range(7), 4, num_workers=1, persistent_workers=True)
    list(loader)
    saved = running_workers()
    loader = DataLoader(range(7), 2, num_workers=1, persistent_workers=True)
    expect_workers(saved)
    before = torch.get_rng_state()
    list(loader)
    expect_workers([])
    assert torch.equal(torch.get_rng_state(), before)


def test_the_size_of_a_step_leaves_out_an_evaluation_and_the_end_of_a_pass() -> None:
    meter, sizes = StepMeter(), []
    batches, evaluated = Batches(DataLoader(range(15), 3), None, None, 0), Batches(shuffled(5), None, None, 0)
    meter.when_known(sizes.append)
    next(evaluated)
    for step in range(9):
        meter.before_step(step, step)
        batches.skip(2)
        evaluated.skip(step == 1)
    assert sizes == [StepSize(6, 2, 1, (("range 15", 6, 2),))]


def size_of_steps(*reads: tuple[int, int, int]) -> StepSize | None:
    """Measures steps that read loaders, each given by its length, its batch size and its batches in a step."""
    meter = StepMeter()
    loaders = [(Batches(DataLoader(range(length), size), None, None, 0), count) for length, size, count in reads]
    for step in range(5):
        for batches, count in loaders:
            batches.skip(count)
        meter.before_step(step, step)
    return meter.latest


@pytest.mark.parametrize(
    ("main", "change"), [((90, 6, 1), ""), ((90, 3, 2), ""), ((90, 3, 1), "(6 before, 3 now)")], ids=str
)
def test_a_loader_that_only_some_steps_read_does_not_count(main, change) -> None:
    former = size_of_steps((90, 6, 1))
    present = size_of_steps(main, (40, 3, 1))
    warnings = about_step_size(former, present, present, "", 1)
    assert [change in text for text in warnings] == [True] * bool(change)


@pytest.mark.parametrize(
    ("present", "beginnings"),
    [
        (StepSize(8, 2, 1), []),
        (StepSize(8, 2, 2), ["the LR schedule no longer fits"]),
        (StepSize(4, 1, 1), ["this is not the same training", "unfit"]),
        (StepSize(8, 1, 1), ["unfit"]),
        (None, ["unfit"]),
    ],
    ids=["accumulated", "a schedule for each batch", "not accumulated", "more data", "not measured"],
)
def test_only_accumulation_makes_up_for_a_smaller_batch(present: StepSize | None, beginnings: list[str]) -> None:
    warnings = about_step_size(StepSize(8, 1, 1), present, present, "unfit", 2)
    assert [text.partition(",")[0] for text in warnings] == beginnings


def test_a_first_update_with_too_few_batches_is_named() -> None:
    (warning,) = about_step_size(StepSize(8, 1, 1), StepSize(8, 2, 1), StepSize(4, 1, 1), "unfit", 2)
    assert "had only 8 of 16 samples" in warning
