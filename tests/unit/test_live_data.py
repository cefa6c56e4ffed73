"""The batches of a rank: a position continues where it was taken, with each kind of loader."""

from __future__ import annotations

import itertools
import random
import warnings
from collections.abc import Callable, Iterable

import numpy as np
import pytest
import torch
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, IterableDataset

from seamark.live.data import Batches, Position
from seamark.live.positions import Positions

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    from torchdata.stateful_dataloader import StatefulDataLoader

SAMPLES = list(range(10))


def generator() -> torch.Generator:
    return torch.Generator().manual_seed(7)


def distributed() -> DataLoader:
    return DataLoader(SAMPLES, batch_size=2, sampler=DistributedSampler(SAMPLES, 2, 1, seed=5))


class Shuffled(IterableDataset):
    def __iter__(self):
        return iter(random.sample(SAMPLES, len(SAMPLES)))


class ShuffleBuffer(IterableDataset):
    def __iter__(self):
        left = list(SAMPLES)
        while left:
            yield left.pop(np.random.randint(len(left)))


PERSISTENT = {"batch_size": 3, "shuffle": True, "num_workers": 1, "persistent_workers": True}
LOADERS = {
    "persistent workers": lambda: DataLoader(SAMPLES, **PERSISTENT),
    "persistent workers, generator": lambda: DataLoader(SAMPLES, generator=generator(), **PERSISTENT),
    "persistent workers, stateful": lambda: StatefulDataLoader(SAMPLES, generator=generator(), **PERSISTENT),
    "shuffles with random": lambda: DataLoader(Shuffled(), batch_size=3),
    "shuffle buffer": lambda: DataLoader(ShuffleBuffer(), batch_size=3),
    "shuffle buffer, workers": lambda: DataLoader(ShuffleBuffer(), batch_size=3, num_workers=1),
    "list": lambda: [1, 2, 3],
    "plain": lambda: DataLoader(SAMPLES, batch_size=3, shuffle=True),
    "distributed": distributed,
    "workers": lambda: DataLoader(SAMPLES, batch_size=3, shuffle=True, num_workers=1),
    "generator": lambda: DataLoader(SAMPLES, batch_size=3, shuffle=True, generator=generator()),
    "stateful": lambda: StatefulDataLoader(SAMPLES, batch_size=3, shuffle=True, generator=generator()),
    "stateful workers": lambda: StatefulDataLoader(
        SAMPLES, batch_size=3, shuffle=True, generator=generator(), num_workers=1
    ),
}


def batches(make: Callable[[], Iterable[object]], position: Position = Position()) -> Batches[object]:  # noqa: B008
    return Batches(make(), position, 0, 1)


def taken(one: Batches[object], count: int) -> list[object]:
    return [batch.tolist() if isinstance(batch, torch.Tensor) else batch for batch in itertools.islice(one, count)]


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("make", LOADERS.values(), ids=LOADERS)
def test_a_position_continues_where_it_was_taken(make: Callable[[], Iterable[object]]) -> None:
    expected = taken(batches(make), 12)
    one = batches(make)
    # Also the last batch of an epoch, and a position that nothing was taken from.
    for count in (0, 2, 1, 1, 3):
        before = one.position().total
        assert taken(one, count) == expected[before : before + count]
        one = batches(make, one.position())
    assert taken(one, 5) == expected[7:]


def test_each_epoch_has_another_order_and_each_sample_once() -> None:
    one = batches(lambda: DataLoader(SAMPLES, batch_size=5, shuffle=True))
    first, second = (list(itertools.chain.from_iterable(taken(one, 2))) for _ in range(2))
    assert first != second
    assert sorted(first) == sorted(second) == SAMPLES
    assert one.epoch == 1


def test_the_random_numbers_of_a_step_do_not_depend_on_the_begin_of_an_epoch() -> None:
    torch.manual_seed(3)
    expected = torch.rand(1)
    torch.manual_seed(3)
    next(batches(lambda: DataLoader(SAMPLES, shuffle=True)))
    assert torch.equal(torch.rand(1), expected)


def test_a_batch_leaves_the_random_numbers_of_python_and_numpy_alone() -> None:
    def drawn(count: int) -> tuple[float, float]:
        random.seed(3)
        np.random.seed(3)
        taken(batches(LOADERS["shuffle buffer"]), count)
        return random.random(), np.random.rand()

    assert drawn(2) == drawn(0)


def test_two_loaders_shuffle_differently(call) -> None:
    positions = Positions(None, None)
    first, second = (taken(positions.open(LOADERS["plain"](), 0, 0), 4) for _ in range(2))
    assert first != second


def test_a_stream_whose_order_a_fault_may_change_is_named(caplog) -> None:
    batches(lambda: DataLoader(Shuffled(), num_workers=1, persistent_workers=True))
    assert "if Shuffled shuffles, a fault changes its order" in caplog.text


def test_a_loader_without_batches_is_named() -> None:
    with pytest.raises(ValueError, match=r"\[\] gives no batches"):
        next(batches(list))


class Epochs(list):
    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch


def test_the_data_set_and_a_sampler_in_a_batch_sampler_are_told_the_epoch() -> None:
    samples, sampler = Epochs(SAMPLES), DistributedSampler(SAMPLES, 2, 1)
    taken(batches(lambda: DataLoader(samples, batch_sampler=BatchSampler(sampler, 5, False))), 3)
    assert (samples.epoch, sampler.epoch) == (2, 2)


class Augmented(list):
    def __getitem__(self, index: int) -> torch.Tensor:
        return index + torch.rand(())


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("kind", [DataLoader, StatefulDataLoader])
def test_a_fault_does_not_change_random_augmentations(kind: type[DataLoader]) -> None:
    def steps(faults: bool) -> list[object]:
        one, found = None, []
        for step in range(9):
            if faults or one is None:
                torch.manual_seed(0)
                position = one.position() if one else Position()
                one = batches(lambda: kind(Augmented(SAMPLES), batch_size=3, shuffle=True), position)
            torch.manual_seed(step)
            found += taken(one, 1)
        return found

    assert steps(faults=True) == steps(faults=False)
