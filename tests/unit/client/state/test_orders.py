"""What a sampler shuffles in place is saved once it has changed, and restored into another process's sampler."""

from __future__ import annotations

import copy
import random

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader

from seamark._state.loaders import orders

ORDERS = {
    "list": list(range(40)),
    "names": [f"shard-{number}" for number in range(40)],
    "array": np.arange(40, dtype=np.uint16),
    "large indices": np.arange(40) << 40,
    "tensor": torch.arange(40),
    "buckets": [np.arange(number + 1) for number in range(40)],
    "classes": {"cat": list(range(20)), "dog": list(range(20, 40))},
}


class Keeping:
    def __init__(self, order):
        self.order, self.weights = copy.deepcopy(order), [0.5] * 40

    def __iter__(self):
        order = self.order["dog"] if isinstance(self.order, dict) else self.order
        places = random.Random(0).sample(range(len(order)), len(order))
        order[:] = [order[place] for place in places] if isinstance(order, list) else order[places]
        return iter(places)


def loader_with(order) -> DataLoader:
    return DataLoader(range(40), sampler=Keeping(order))


@pytest.mark.parametrize("name", ORDERS)
def test_an_order_is_saved_once_it_has_changed(name: str) -> None:
    first, again = loader_with(ORDERS[name]), loader_with(ORDERS[name])
    assert orders.orders_of(first) == {}
    list(first)
    saved, own = orders.orders_of(first), again.sampler.order
    assert list(saved) == [".sampler.order"]
    orders.put_back_orders(again, saved)
    assert again.sampler.order is own
    assert repr(own) == repr(first.sampler.order)
    orders.put_back_orders(again, {})
    assert repr(own) == repr(ORDERS[name])


def test_a_large_order_is_saved_too() -> None:
    first, again = (loader_with(np.arange(orders.LARGE_BYTES // 3)) for _ in range(2))
    assert orders.orders_of(first) == orders.orders_of(again) == {}
    np.random.default_rng(0).shuffle(first.sampler.order)
    orders.put_back_orders(again, orders.orders_of(first))
    assert np.array_equal(again.sampler.order, first.sampler.order)
