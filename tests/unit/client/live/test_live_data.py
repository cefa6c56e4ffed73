"""The batches of a rank: a position continues where it was taken, with each kind of loader."""

from __future__ import annotations

import itertools
import random
import warnings
from collections.abc import Callable, Iterable
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, IterableDataset, RandomSampler

from seamark._base.system_calls import memfd_create
from seamark._migrations.state import upgrade
from seamark._state.known_losses import forget_losses, known_losses
from seamark._state.loaders.batch_digest import digest_of_batch
from seamark._state.loaders.batches import Batches
from seamark._state.loaders.positions import Division, Positions, fitted
from seamark._state.loaders.stored_positions import StoredPositions
from seamark._state.schema import Position, entries, metadata
from seamark._worker.connection.notices import tell_user
from seamark._worker.host.host_memory import Area, HostMemory

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    from torchdata.stateful_dataloader import StatefulDataLoader

SAMPLES = list(range(10))


@pytest.fixture(autouse=True)
def nothing_told_yet() -> None:
    tell_user.cache_clear()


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


def taken(stream: Batches[object], count: int) -> list[object]:
    return [batch.tolist() if isinstance(batch, torch.Tensor) else batch for batch in itertools.islice(stream, count)]


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("make", LOADERS.values(), ids=LOADERS)
def test_a_position_continues_where_it_was_taken(make: Callable[[], Iterable[object]], caplog) -> None:
    expected = taken(batches(make), 12)
    stream = batches(make)
    # Also the last batch of an epoch, and a position that nothing was taken from.
    for count in (0, 2, 1, 1, 3):
        before = stream.position().total
        assert taken(stream, count) == expected[before : before + count]
        stream = batches(make, stream.position())
    assert taken(stream, 5) == expected[7:]
    assert "live.data" not in caplog.text


def test_each_epoch_has_another_order_and_each_sample_once() -> None:
    stream = batches(lambda: DataLoader(SAMPLES, batch_size=5, shuffle=True))
    first, second = (list(itertools.chain.from_iterable(taken(stream, 2))) for _ in range(2))
    assert first != second
    assert sorted(first) == sorted(second) == SAMPLES
    assert stream.epoch == 1


def test_the_start_of_an_epoch_does_not_consume_the_random_numbers_of_a_step() -> None:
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


def test_a_loader_goes_back_to_its_position_in_a_snapshot(call) -> None:
    before, after = Positions(None, None), Positions(None, None)
    taken(first := before.open(distributed(), 0, 0), 2)
    before.keep(2)
    after.go_back(2, before.packed(2))
    assert taken(after.open(distributed(), 2, 0), 4) == taken(first, 4)


def test_the_large_beginning_of_a_pass_is_stored_once(monkeypatch) -> None:
    with open(memfd_create("positions"), "rb") as file:
        memory, written = HostMemory(file.fileno()), []
        write = Area.write_header
        stored = StoredPositions(memory, 0)
        monkeypatch.setattr(Area, "write_header", lambda area, data: (written.append(len(data)), write(area, data)))
        passes = 1, {0: {"begin": bytes(1 << 20), "seed": 3}}
        for step in range(5):
            stored.write({step: [Position(taken=step, passes=passes)]})
        assert StoredPositions(memory, 0).read() == {4: [Position(taken=4, passes=passes)]}
    assert sum(size > 1 << 20 for size in written) == 1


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
        stream, found = None, []
        for step in range(9):
            if faults or stream is None:
                torch.manual_seed(0)
                position = stream.position() if stream else Position()
                stream = batches(lambda: kind(Augmented(SAMPLES), batch_size=3, shuffle=True), position)
            torch.manual_seed(step)
            found += taken(stream, 1)
        return found

    assert steps(faults=True) == steps(faults=False)


MANY = list(range(40))


class Stream(IterableDataset):
    """Its state has the place in the source, but not the samples that wait in its buffer."""

    def __init__(self, buffer: int) -> None:
        self.buffer, self.read, self.loaded = buffer, 0, 0

    def __iter__(self):
        waiting: list[int] = []
        while waiting or self.read < len(MANY):
            while len(waiting) < self.buffer and self.read < len(MANY):
                waiting.append(MANY[self.read])
                self.read, self.loaded = self.read + 1, self.loaded + 1
            yield waiting.pop(random.randrange(len(waiting)))
        self.read = 0

    def state_dict(self) -> dict[str, int]:
        return {"read": self.read}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.read = state["read"]


class Unloadable(Stream):
    def load_state_dict(self, state: dict[str, int]) -> None:
        raise IndexError("no such shard")


class Counting(list):
    """Each sample depends on how many were loaded before. An iterator hides that number."""

    def __init__(self, first: int | None) -> None:
        super().__init__(MANY)
        self.numbers, self.loaded = (
            itertools.count(random.SystemRandom().getrandbits(20) if first is None else first),
            [],
        )

    def __getitem__(self, index: int) -> float:
        self.loaded.append(index)
        return index + next(self.numbers) / 2**21


def run(make: Callable[[], Iterable[object]], steps: int, *faults: int) -> list[object]:
    """The batches of these steps, with a new loader before some of them."""
    stream, found = batches(make), []
    for step in range(steps):
        position = stream.position()
        if step in faults:
            stream = batches(make, position)
        found += taken(stream, 1)
    return found


REPLAYED = {
    "shuffle buffer": lambda: StatefulDataLoader(Stream(6), batch_size=2),
    "shuffle buffer in a worker": lambda: StatefulDataLoader(Stream(6), batch_size=2, num_workers=1),
    "state that can't be loaded": lambda: Unloadable(1),
    "augmentation in workers": lambda: StatefulDataLoader(Augmented(MANY), batch_size=2, num_workers=2),
}


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("make", REPLAYED.values(), ids=REPLAYED)
def test_a_loader_whose_state_does_not_restore_its_batches_is_replayed(make, caplog) -> None:
    forget_losses()
    assert run(make, 45, 2, 11, 19, 20, 21, 33) == run(make, 45)
    assert "does not restore its batches" in caplog.text
    assert not known_losses()


@pytest.mark.filterwarnings("ignore")
def test_a_loader_with_a_good_state_loads_only_a_few_batches_again(caplog) -> None:
    streams: list[Stream] = []

    def make() -> StatefulDataLoader:
        streams.append(Stream(1))
        return StatefulDataLoader(streams[-1])

    assert run(make, 36, 35) == [[sample] for sample in MANY[:36]]
    assert streams[-1].loaded <= 9
    assert not caplog.text


DIFFERENT = {
    "persistent worker": lambda: DataLoader(
        Counting(1), 2, num_workers=1, persistent_workers=True, multiprocessing_context="fork"
    ),
    "hidden count": lambda: DataLoader(Counting(1), 2),
    "unseeded": lambda: StatefulDataLoader(Counting(None), 2),
}


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("make", DIFFERENT.values(), ids=DIFFERENT)
def test_a_loader_that_gives_other_batches_after_a_fault_is_a_known_loss(make) -> None:
    forget_losses()
    run(make, 36, 35)
    assert known_losses() == ("the position of the loader of Counting in live.data()",)


@pytest.mark.filterwarnings("ignore")
def test_an_epoch_is_not_loaded_again_if_its_first_batch_differs() -> None:
    sets: list[Counting] = []

    def make() -> StatefulDataLoader:
        sets.append(Counting(None))
        return StatefulDataLoader(sets[-1])

    assert [int(sample) for (sample,) in run(make, 36, 35)] == MANY[:36]
    assert len(sets[-1].loaded) <= 18


@pytest.mark.filterwarnings("ignore")
def test_batches_use_the_loader_state_of_release_0_2_0() -> None:
    loader = StatefulDataLoader(MANY)
    Batches(loader, Position(), 0, 0).skip(7)
    # The count differs, so only the state leads to the right batch.
    saved = upgrade(entries(flags={}, own_positions=[(0, 2, 2, loader.state_dict(), None)]))
    continued = Batches(StatefulDataLoader(MANY), Position(*metadata(saved)["own_positions"][0]), 0, 0)
    assert taken(continued, 1) == [[7]]


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("kind", [DataLoader, StatefulDataLoader])
def test_a_position_of_release_0_2_0_continues(kind: type[DataLoader], call, caplog) -> None:
    def make() -> DataLoader:
        return kind(MANY, batch_size=2, sampler=DistributedSampler(MANY, 1, 0))

    loader = make()
    stream = Batches(loader, Position(), 0, 0)
    stream.skip(27)
    positions = Positions(None, None)
    stored = (1, 7, 27, loader.state_dict() if kind is StatefulDataLoader else None, None)
    positions.saved = metadata(upgrade(entries(flags={}, positions=(27, [[stored]]))))["positions"]
    continued = positions.open(make(), 27, 0)
    assert taken(continued, 2) == taken(stream, 2)
    assert taken(Batches(make(), continued.position(), 0, 0), 20) == taken(stream, 20)
    assert not caplog.text


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("kind", [DataLoader, StatefulDataLoader])
@pytest.mark.parametrize(
    ("before", "steps", "after", "repeated"), [(1, 12, 2, 0), (4, 3, 2, 0), (2, 3, 4, 4), (4, 5, 1, 0), (1, 1, 4, 2)]
)
def test_a_new_world_size_skips_no_sample_and_reports_the_repeated_ones(
    kind: type[DataLoader], before: int, steps: int, after: int, repeated: int, caplog
) -> None:
    seen: list[int] = []
    position = Position()
    for ranks, count in ((before, steps), (after, None)):
        begin = position
        for rank in range(ranks):
            loader = kind(MANY, batch_size=2, sampler=DistributedSampler(MANY, ranks, rank))
            stream = Batches(loader, fitted(begin, loader, Division.of(loader, ranks)), 0, rank)
            for batch in itertools.takewhile(
                lambda _, stream=stream: stream.epoch == 0, itertools.islice(stream, count)
            ):
                seen += batch.tolist()
            position = stream.position()
    assert sorted(set(seen)) == MANY
    assert len(seen) == len(MANY) + repeated
    warning = f"from {before} to {after}: in epoch 0 of live.data(), {repeated} samples are repeated"
    assert warning in caplog.text if repeated else not caplog.text


def test_a_rank_that_has_lost_its_position_catches_up_across_the_end_of_an_epoch(call, monkeypatch) -> None:
    loader = DataLoader(SAMPLES, batch_size=2, shuffle=True)
    peer, division = Batches(loader, Position(), 0, 0), tuple(Division.of(loader, 1))
    peer.skip(3)
    positions = Positions(None, None)
    positions.saved = 3, [[tuple(peer.position()._replace(division=division))]]
    peer.skip(6)
    of_peer = peer.position()._replace(rank=1, division=division)
    monkeypatch.setattr("seamark._state.loaders.positions.gather", lambda own: [own, (of_peer, 3)])
    assert taken(positions.open(loader, 9, 0), 5) == taken(peer, 5)


def test_a_new_world_size_without_a_distributed_sampler_reports_the_most_samples_lost(call, caplog) -> None:
    positions = Positions(None, None)
    positions.saved = 3, [[(0, 3, 3)], [(0, 3, 3)]]
    assert taken(positions.open(DataLoader(MANY, batch_size=2), 3, 0), 1) == [[12, 13]]
    assert "from 2 to 1: in epoch 0 of live.data(), up to 12 samples are repeated, and up to 12 are left" in caplog.text


@pytest.mark.parametrize(
    "make",
    [
        lambda seed: DataLoader(MANY, shuffle=True, generator=torch.Generator().manual_seed(seed)),
        lambda seed: DataLoader(MANY, sampler=DistributedSampler(MANY, 1, 0, seed=seed)),
        lambda seed: DataLoader(MANY, sampler=RandomSampler(MANY, generator=torch.Generator().manual_seed(seed))),
    ],
)
def test_the_seed_of_a_loader_decides_its_order(make: Callable[[int], DataLoader]) -> None:
    first, same, other = (run(lambda seed=seed: make(seed), 50)[40:] for seed in (1, 1, 2))
    assert first == same != other


@pytest.mark.parametrize(
    "make",
    [
        lambda value: torch.full((64, 3, 32, 32), value, dtype=torch.bfloat16).permute(0, 2, 3, 1),
        lambda value: {"mask": [[1] * 500] * 32, "text": [f"sample {value}"], "none": None},
        lambda value: [{"ids": [value] * 500}] * 1000,
        lambda value: (np.array([value]), torch.empty(0), torch.eye(2).to_sparse(), torch.empty(2, device="meta")),
        lambda value: np.array([[value], "x"], dtype=object),
        lambda value: SimpleNamespace(inner=SimpleNamespace(x=torch.tensor(value)), other=object()),
    ],
)
def test_the_digest_of_a_batch_depends_on_its_values_alone(make: Callable[[int], object]) -> None:
    assert digest_of_batch(make(1)) == digest_of_batch(make(1)) != digest_of_batch(make(2))
