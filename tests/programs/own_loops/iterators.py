"""Loops whose iterators are made early, kept or wrapped, and loops that read files. It knows nothing of Seamark.

Arguments: a way to take batches, and a kind of loader. Each batch goes into the result, also those of evaluations.
"""

import csv
import gzip
import itertools
import mmap
import random
import sys
import weakref
import zlib
from pathlib import Path

import numpy as np
import torch
from parts import Noisy, build, finish, update
from torch.utils.data import DataLoader, IterableDataset
from torchdata.stateful_dataloader import StatefulDataLoader

seen = 0


class NoisyStream(IterableDataset):
    def __iter__(self):
        return (torch.randn(4) for _ in range(36))


class ShuffledInPlace:
    def __init__(self):
        self.order, self.random = np.arange(36), np.random.default_rng(1)

    def __len__(self):
        return len(self.order)

    def __iter__(self):
        self.random.shuffle(self.order)
        return iter(self.order)


def prepared(loader):
    from accelerate import Accelerator

    return Accelerator(cpu=True).prepare(loader)


def new_loader():
    own = torch.Generator().manual_seed(3)
    return {
        "plain": lambda: DataLoader(Noisy(36), 4, shuffle=True),
        "workers": lambda: DataLoader(Noisy(36), 4, shuffle=True, num_workers=1, generator=own),
        "persistent": lambda: DataLoader(Noisy(36), 4, shuffle=True, num_workers=1, persistent_workers=True),
        "stream": lambda: DataLoader(NoisyStream(), 4, num_workers=1, generator=own),
        "in_place": lambda: DataLoader(Noisy(36), 4, sampler=ShuffledInPlace()),
        "prepared": lambda: prepared(DataLoader(Noisy(36), 4, shuffle=True)),
        "stateful": lambda: StatefulDataLoader(Noisy(200).rows, 4),
    }[sys.argv[2]]()


def note(batch):
    global seen
    seen = zlib.crc32(batch.numpy().tobytes(), seen)
    return batch


def train(batch):
    update(optimizer, model(note(batch)).square().mean())


def finite(batches):
    for batch in batches:
        if batch.isfinite().all():
            yield batch


class Prefetcher:
    def __init__(self, loader):
        self.batches = iter(loader)
        self.coming = next(self.batches, None)

    def __iter__(self):
        return self

    def __next__(self):
        if (batch := self.take()) is None:
            raise StopIteration
        return batch

    def take(self):
        batch, self.coming = self.coming, next(self.batches, None)
        return batch


def made_early():
    """Each iterator is made when the one before is used up. The first ones have given a batch to warm up."""
    loader, others = new_loader(), new_loader()
    batches, held_out = iter(loader), iter(others)
    next(batches), next(held_out)
    for _ in range(3):
        for number, batch in enumerate(finite(batches)):
            train(batch)
            if number % 4 == 3:
                for example in itertools.islice(held_out, 2):
                    note(example)
                held_out = iter(others)
        batches = iter(loader)


def hidden_early():
    loader = new_loader()
    batches = finite(iter(loader))
    for _ in range(3):
        for batch in batches:
            train(batch)
        batches = finite(iter(loader))


def kept_in_slices():
    loader, others = new_loader(), new_loader()
    held_out = iter(others)
    for _ in range(3):
        batches = iter(loader)
        for _ in range(2):
            for batch in itertools.islice(batches, 4):
                train(batch)
            [note(example) for example in itertools.islice(held_out, 1)]


def two_at_once():
    loader = new_loader()
    coming = iter(loader)
    for _ in range(3):
        batches, coming = coming, iter(loader)
        for batch in batches:
            train(batch)


def prefetched():
    loader = new_loader()
    for _ in range(3):
        prefetcher = Prefetcher(loader)
        batch = prefetcher.take()
        while batch is not None:
            train(batch)
            batch = prefetcher.take()


def one_ahead_by_hand():
    loader = new_loader()
    for _ in range(3):
        batches = iter(loader)
        batch, coming = next(batches), next(batches)
        while batch is not None:
            train(batch)
            batch, coming = coming, next(batches, None)


def prefetched_early():
    loader = new_loader()
    prefetcher = Prefetcher(loader)
    for _ in range(3):
        for batch in prefetcher:
            train(batch)
        prefetcher = Prefetcher(loader)


class FarAhead(Prefetcher):
    def __init__(self, loader):
        self.batches = iter(loader)
        self.coming = [next(self.batches, None) for _ in range(3)]

    def take(self):
        self.coming.append(next(self.batches, None))
        return self.coming.pop(0)


class Doubled:
    """Wraps a loader, as Accelerate does. Its iterator is a generator, which has no position of its own."""

    def __init__(self, loader):
        self.loader = loader

    def __iter__(self):
        return (2 * batch for batch in self.loader)


def prefetched_wrapper():
    loader = Doubled(new_loader())
    prefetcher = Prefetcher(loader)
    for _ in range(30):
        if (batch := prefetcher.take()) is None:
            prefetcher = Prefetcher(loader)
            batch = prefetcher.take()
        train(batch)


def abandoned_wrappers():
    """Each epoch leaves a pass unfinished, and the script still has the wrapper of the epoch before."""
    loader = Doubled(new_loader())
    prefetcher = earlier = Prefetcher(loader)
    for _ in range(4):
        for _ in range(6):
            train(prefetcher.take())
        earlier = prefetcher
        prefetcher = Prefetcher(loader)
    note(earlier.coming)


def registered_passes():
    """Each pass adds a weak reference to its loader to a list, as with Accelerate."""
    loaders, active = [new_loader(), new_loader()], []
    for epoch in range(4):
        active = [*active, weakref.ref(loaders[epoch % 2])]
        for batch in active[epoch // 2]():
            train(len(active) * batch)


def prefetched_far():
    loader = new_loader()
    for _ in range(3):
        prefetcher = FarAhead(loader)
        for batch in prefetcher:
            train(batch)


def prefetcher_in_slices():
    prefetcher = FarAhead(again_and_again(new_loader()))
    for _ in range(4):
        for batch in itertools.islice(prefetcher, 7):
            train(batch)


def numbered():
    loader = new_loader()
    batches = enumerate(loader)
    for _ in range(27):
        try:
            number, batch = next(batches)
        except StopIteration:
            batches = enumerate(loader)
            number, batch = next(batches)
        train(batch + number)


def again_and_again(loader):
    while True:
        yield from loader


def kept_generators():
    stream, held_out = again_and_again(new_loader()), again_and_again(new_loader())
    for _ in range(2):
        for _, batch in enumerate(itertools.islice(stream, 7)):
            train(batch)
        for _, batch in zip(range(6), stream, strict=False):
            train(batch)
        for batch, _ in zip(held_out, range(4), strict=False):
            note(batch)


def kept_in_a_dict():
    held_out = {name: again_and_again(new_loader()) for name in "ab"}
    for _ in range(3):
        for batch in new_loader():
            train(batch)
        note(torch.cat([batch for _, batch in zip(range(4), held_out["a"], strict=False)]))
        for batch, _ in zip(held_out["b"], range(3), strict=False):
            last = batch
        note(last)


def one_ahead(batches):
    coming = next(batches)
    for batch in batches:
        yield coming
        coming = batch


def ahead_across_passes():
    batches = one_ahead(again_and_again(new_loader()))
    for _ in range(40):
        train(next(batches))


def uncounted():
    held_out = {"a": again_and_again(new_loader())}
    for batch in torch.randn(27, 4, 4):
        train(batch)
        note(*map(next, held_out.values()))


def shifted(batches, shift):
    for batch in batches:
        yield batch + shift


def named_in_each_epoch():
    stream = (batch for _ in range(4) for batch in new_loader())
    for _ in range(3):
        batches = iter(stream)
        for batch in itertools.islice(batches, 10):
            train(batch)


def generator_of_each_pass():
    loader = new_loader()
    batches = shifted(loader, 0)
    for step in range(27):
        if (batch := next(batches, None)) is None:
            batches = shifted(iter(loader), step)
            batch = next(batches)
        train(batch)


def made_once():
    batches = iter(new_loader())
    next(batches)
    for _ in range(27):
        train(next(batches))


def random_stream():
    numbers = random.Random(5)

    def stream():
        while True:
            rows = [[numbers.random() for _ in range(4)] for _ in range(20)]
            yield from torch.tensor(rows).split(4)

    batches = stream()
    for _ in range(3):
        for _ in range(9):
            train(next(batches))
    note(torch.tensor(numbers.random()))


# --- files -------------------------------------------------------------------------------------------------


def batch_of(lines):
    return torch.tensor([[len(line), *map(float, line.split()[1:4])] for line in lines])


def open_corpus(number):
    path = Path(__file__).with_name(f"corpus-{number}")
    return {
        "text": lambda: path.open(encoding="utf-8"),
        "untranslated": lambda: path.open(encoding="utf-8", newline=""),
        "binary": lambda: path.open("rb"),
        "gzip": lambda: gzip.GzipFile(path.with_suffix(".gz")),
    }[sys.argv[2]]()


def lines_in_turn():
    corpus = open_corpus(0)
    for step in range(27):
        if step % 10 == 9:
            corpus = open_corpus(step // 10 + 1)
        train(batch_of([corpus.readline(), *itertools.islice(corpus, 3)]))


def lines_in_slices():
    corpus = open_corpus(0)
    for _ in range(3):
        for line in itertools.islice(corpus, 9):
            train(batch_of([line, line + line]))


def lines_in_a_generator():
    corpus = open_corpus(0)
    batches = (batch_of([line, next(corpus)]) for line in corpus)
    for _ in range(3):
        for _ in range(9):
            train(next(batches))
    corpus.close()


def rows_and_bytes():
    rows = csv.reader(open_corpus(0), delimiter=" ")
    with open_corpus(1) as file:
        data = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
    for _ in range(27):
        train(batch_of([*(" ".join(row) for row in itertools.islice(rows, 2)), data.readline()]))


def memmaps():
    rows = np.memmap(Path(__file__).with_name("corpus-0"), np.uint8, "r")
    for step in range(27):
        if step % 10 == 9:
            rows = np.memmap(Path(__file__).with_name(f"corpus-{step // 10 + 1}"), np.int16, "r", 6, (50, 8))[::-1, 2:]
        train(torch.tensor(np.array(rows[:16].reshape(-1)[:16]), dtype=torch.float32).view(4, 4) / 1000)
        rows = rows[3:]


def written_memmap():
    scores = None
    for step in range(27):
        if scores is None:
            scores = np.memmap("scores", np.float32, "w+", shape=(27, 4, 4))
        scores[step] = torch.randn(4, 4).numpy()
        train(torch.tensor(scores[step // 2]))
    scores.flush()
    note(torch.tensor(np.fromfile("scores", np.float32)))


model, optimizer = build()
globals()[sys.argv[1]]()
finish(model, seen)
