"""Small data sets that draw random numbers in different ways. A spawned worker can import them from here."""

from __future__ import annotations

import multiprocessing
import random
from collections import deque

import numpy as np
import torch
from torch.utils.data import Dataset, IterableDataset


class Augmented(Dataset):
    def __init__(self, size: int) -> None:
        self.size = size

    def __len__(self) -> int:
        return self.size

    def __getitem__(self, index: int) -> torch.Tensor:
        return torch.tensor([index, torch.rand(()), random.random(), np.random.rand()], dtype=torch.float64)


class WithOwnGenerator(Augmented):
    """Only some of its samples draw, so the last batch need not show what the generator has done."""

    def __init__(self, size: int) -> None:
        super().__init__(size)
        self.generator = np.random.default_rng(1)

    def __getitem__(self, index: int) -> torch.Tensor:
        return super().__getitem__(index) + (self.generator.random() if index % 5 == 0 else 0)


class WithHiddenCount(Augmented):
    def __init__(self, size: int) -> None:
        super().__init__(size)
        self.numbers = iter(range(10**6))

    def __getitem__(self, index: int) -> torch.Tensor:
        return super().__getitem__(index) + next(self.numbers)


class Counted(Dataset):
    """It counts its loads in all processes."""

    def __init__(self, size: int) -> None:
        self.size, self.loads = size, multiprocessing.Value("i", 0)

    def __len__(self) -> int:
        return self.size

    def __getitem__(self, index: int) -> torch.Tensor:
        with self.loads.get_lock():
            self.loads.value += 1
        return index + torch.rand(())


class Stream(IterableDataset):
    def __init__(self, size: int) -> None:
        self.size = size

    def __iter__(self):
        order = random.sample(range(self.size), self.size)
        return map(torch.tensor, order)


class Remembering(Augmented):
    """Only some of its samples show the earlier ones, so the last batch need not."""

    def __init__(self, size: int) -> None:
        super().__init__(size)
        self.loaded: list[torch.Tensor | None] = [None] * 1000
        self.recent: deque[int] = deque(maxlen=30)

    def __getitem__(self, index: int) -> torch.Tensor:
        self.loaded[index + 1] = sample = super().__getitem__(index)
        self.recent.append(index + 1)
        return sample + sum(self.loaded[each] for each in self.recent) if index % 7 == 0 else sample


class ToldTheEpoch(Augmented):
    """Its persistent workers never learn of a later epoch."""

    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch

    def __getitem__(self, index: int) -> torch.Tensor:
        return super().__getitem__(index) + self.epoch


class CountingCollate:
    def __init__(self) -> None:
        self.calls = 0

    def __call__(self, samples: list[torch.Tensor]) -> torch.Tensor:
        self.calls += 1
        return torch.stack(samples) + (self.calls if self.calls % 5 == 0 else 0)


class RotatingStream(IterableDataset):
    def __init__(self, size: int) -> None:
        self.shards = deque(range(size))

    def __iter__(self):
        self.shards.rotate()
        yield from map(torch.tensor, list(self.shards))


class SharedEpochs(IterableDataset):
    """Its worker counts the epochs in shared memory, as that of MosaicML's StreamingDataset does."""

    def __init__(self, size: int) -> None:
        self.size = size
        self._count = multiprocessing.Value("i", 0)

    @property
    def next_epoch(self) -> int:
        return self._count.value

    @next_epoch.setter
    def next_epoch(self, epoch: int) -> None:
        self._count.value = epoch

    def __iter__(self):
        self.next_epoch += 1
        yield from map(torch.tensor, random.Random(self.next_epoch).sample(range(self.size), self.size))
