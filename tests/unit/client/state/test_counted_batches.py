"""Far from a snapshot, batches are only counted if that is enough to return to a later position."""

from __future__ import annotations

import io
import itertools
import weakref

import pytest
import torch
from torch.utils.data import DataLoader
from tqdm import tqdm
from tqdm.auto import tqdm as auto_tqdm

from seamark._state.loaders import batches
from seamark._state.loaders.batches import Epoch
from seamark._state.loaders.wrappers import unwrapped
from seamark._worker.activity.steps import STEPS


class Drawing:
    def __len__(self):
        return 60

    def __getitem__(self, index):
        return index + torch.rand(1).item()


def loader():
    return DataLoader(Drawing(), shuffle=True, collate_fn=tuple)


def noisy(items):
    for item in items:
        yield item, torch.rand(1).item()


def bar(items, kind=tqdm, **options):
    return kind(items, file=io.StringIO(), **options)


COUNTED = {
    "range": lambda: range(60),
    "count": itertools.count,
    "enumerated list": lambda: enumerate([*range(60)]),
    "bar of a range": lambda: bar(range(60)),
    "loader": loader,
    "bar": lambda: bar(loader()),
    "automatic bar": lambda: bar(loader(), auto_tqdm),
    "disabled bar": lambda: bar(loader(), disable=True),
    "enumerated bar": lambda: enumerate(bar(loader())),
    "bar of enumerate": lambda: bar(enumerate(loader())),
}
WATCHED = {"generator": lambda: noisy(loader()), "bar of a generator": lambda: bar(noisy(range(60)))}


@pytest.fixture
def reads(monkeypatch):
    """Gets an entry whenever the RNG states are read for a batch."""
    for name in ("ended", "is_observed", "is_traced"):
        monkeypatch.setattr(STEPS, name, getattr(STEPS, name))
    found, read = [], batches.get_random_numbers
    monkeypatch.setattr(batches, "get_random_numbers", lambda: found.append(None) or read())
    return found


def train(epoch, steps, *, is_observed=False):
    items = []
    for _ in range(steps):
        STEPS.is_observed = STEPS.is_traced = is_observed
        items.append(next(epoch))
        torch.rand(1)
        STEPS.ended += 1
    return items


@pytest.mark.parametrize("name", COUNTED | WATCHED)
def test_only_an_unknown_wrapper_has_the_rng_read_in_each_step(reads, name):
    epoch = Epoch((COUNTED | WATCHED)[name](), 0, 0)
    train(epoch, 3)
    reads.clear()
    train(epoch, 20)
    assert len(reads) == (20 if name in WATCHED else 0)
    assert (epoch.taken, epoch.position().taken, epoch.position().total) == (23, 23, 23)


@pytest.mark.parametrize("name", COUNTED | WATCHED)
def test_one_observed_batch_after_counted_ones_gives_a_position_to_return_to(reads, caplog, name):
    torch.manual_seed(0)
    first = Epoch((COUNTED | WATCHED)[name](), 0, 0)
    train(first, 30)
    last = train(first, 1, is_observed=True)
    position, state = first.position(), torch.get_rng_state()
    following = train(first, 10)
    torch.manual_seed(0)
    again = Epoch((COUNTED | WATCHED)[name](), 0, 0)
    assert again.go_before_last(position, bool) == last
    torch.set_rng_state(state)
    assert train(again, 10) == following
    assert not caplog.text


def test_a_batch_after_steps_without_one_is_observed(reads):
    epoch = Epoch(loader(), 0, 0)
    train(epoch, 10)
    STEPS.ended += 5
    train(epoch, 1)
    assert 11 in epoch.position().digests


def test_a_closed_epoch_lets_go_of_the_iterator_that_it_has_counted(reads):
    epoch = Epoch(loader(), 0, 0)
    train(epoch, 10)
    iterator = weakref.ref(epoch.iterator())
    epoch.close()
    assert iterator() is None


def test_an_item_that_is_an_iterator_is_not_taken_for_that_of_the_bar():
    items = iter(bar(iter([number]) for number in range(3)))
    next(items)
    assert unwrapped(items) is items


def test_a_range_that_is_too_long_for_len_has_no_length(reads):
    epoch = Epoch(range(10**30), 0, 0)
    train(epoch, 1)
    assert epoch.length == 0
