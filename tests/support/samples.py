"""Small data sets that draw random numbers in different ways. A spawned worker can import them from here."""

from __future__ import annotations

import multiprocessing
import random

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
