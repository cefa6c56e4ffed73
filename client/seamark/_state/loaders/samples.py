"""Converts a position to another batch size, so that a loader continues after the same samples.

A position counts the items of an iterable. Each of its passes over a DataLoader also saves a `BatchForm`, which says
how many samples these items stand for. The rules here are pure.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from fractions import Fraction
from typing import Any, NamedTuple

from torch.utils.data import BatchSampler, IterableDataset

from seamark._state.schema import Position
from seamark._state.variables.kinds import attributes_of

BATCHING = "batching"
"""The key of a saved pass under which it has the fields of its `BatchForm`."""
MOST_AHEAD = 8
"""The most batches by which a saved pass may be behind the iterable around it."""


class BatchForm(NamedTuple):
    """How a pass over a DataLoader makes batches of its samples. It is saved as a tuple.

    Attributes:
        size: the batch size; 0 if the loader has none.
        order: equal for two loaders whose samples have the same order at any batch size; empty if that is not known.
        ranks: the number of ranks.
        length: the number of batches; 0 if unknown.
        first_take: the number of batches that the iterable around the loader has taken for its first item.
        is_uniform: whether the iterable's earlier passes had the same batch size and length.
    """

    size: int
    order: str
    ranks: int
    length: int = 0
    first_take: int = 0
    is_uniform: bool = True

    @classmethod
    def of(cls, loader: object, ranks: int) -> BatchForm:
        """Describes ``loader`` in a job with ``ranks`` ranks."""
        try:
            return cls(batch_size_of(loader) or 0, _order_of(loader), ranks)
        except Exception:  # a property of the script's sampler may raise anything
            return cls(0, "", ranks)

    @classmethod
    def saved_in(cls, saved_pass: Mapping[str, Any] | None) -> BatchForm | None:
        """Returns the batching of a saved pass, or None if it is not known."""
        fields = saved_pass and saved_pass.get(BATCHING)
        return cls(*fields) if fields else None

    def is_resized_to(self, now: BatchForm) -> bool:
        """Whether ``now`` has another batch size on the same ranks."""
        return self.ranks == now.ranks and self.size != now.size and 0 not in (self.size, now.size)

    def has_order_of(self, other: BatchForm) -> bool:
        """Whether both are known to yield the samples in the same order."""
        return bool(self.order) and self.order == other.order


class Resized(NamedTuple):
    """A position for a new batch size, with the former and the new size, and a text that says what follows."""

    position: Position
    sizes: tuple[int, int]
    text: str


def batch_size_of(loader: object) -> int | None:
    """Returns the batch size of a DataLoader or of its batch sampler, if either has one."""
    parts = loader, getattr(loader, "batch_sampler", None), _batch_sampler_of(loader)
    sizes = (getattr(part, "batch_size", None) for part in parts)
    return next((size for size in sizes if isinstance(size, int)), None)


def _batch_sampler_of(loader: object) -> object:
    """Returns a loader's batch sampler without the wrappers by which Accelerate shards it and skips batches."""
    batches = getattr(loader, "batch_sampler", None)
    while type(batches).__module__.startswith("accelerate."):
        batches = getattr(batches, "batch_sampler", None)
    return batches


def is_dealt_by_accelerate(loader: object) -> bool:
    """Whether Accelerate deals whole batches to the ranks in turn, from an order that is the same on any number."""
    batches = _batch_sampler_of(loader)
    if type(loader).__name__ != "DataLoaderShard" or type(batches) is not BatchSampler:
        return False
    is_split = getattr(getattr(loader, "batch_sampler", None), "split_batches", False)
    order = type(getattr(batches, "sampler", None)).__name__
    return not is_split and order in ("SeedableRandomSampler", "SequentialSampler")


def rescaled(batches: int, size_before: int | None, size_now: int | None) -> int:
    """Returns how many whole batches of the present size fit into ``batches`` of the former one, if both are known."""
    return batches * size_before // size_now if size_before and size_now else batches


def _order_of(loader: object) -> str:
    if isinstance(getattr(loader, "dataset", None), IterableDataset):
        # Several workers take turns with whole batches.
        return "stream" if getattr(loader, "num_workers", 0) <= 1 else ""
    batches = _batch_sampler_of(loader)
    # torchdata has a BatchSampler of its own. Any other subclass may have any order.
    if not isinstance(batches, BatchSampler) or not type(batches).__module__.startswith(("torch.", "torchdata.")):
        return ""
    sampler = getattr(batches, "sampler", None)
    # Lightning's distributed wrapper has the script's sampler in its dataset.
    inner = attributes_of(attributes_of(sampler).get("dataset")).get("_sampler", sampler)
    # A sampler that is told a batch size may group its samples by it.
    sizes = [value for name, value in attributes_of(inner).items() if "batch" in str(name) and type(value) is int]
    return f"{type(inner).__name__} {sizes}"


def after_same_samples(position: Position, passes: Mapping[int, BatchForm], place: str) -> Resized | None:
    """Converts ``position`` for an iterable whose open ``passes``, by number, may have another batch size now.

    Call it after the iterable's first item. ``place`` names the iterable in the text. Returns None if nothing has
    changed, or if the position does not tell how many samples its items had.
    """
    count, in_use = position.passes or (0, {})
    # A pass has no batching once it is only saved for the batches that a wrapper keeps.
    saved = {number: each for number, each in in_use.items() if BATCHING in each or "kept" not in each}
    ended = count - len(saved)
    pairs = {}
    for number, saved_pass in saved.items():
        before = BatchForm.saved_in(saved_pass)
        # If the iterable repeats one loader, its first pass stands for the saved one.
        now = next(iter(passes.values()), None) if ended else passes.get(number)
        if before is None or now is None:
            return None
        pairs[number] = before, now
    changed = [number for number, (before, now) in pairs.items() if before.is_resized_to(now)]
    if not changed:
        return None
    before, now = pairs[changed[0]]
    first_real = saved[changed[0]]["first real"]
    if ended:
        is_repeated = before.is_uniform and len(saved) == 1 and before.length and now.length
        is_direct = first_real < position.taken - ended * before.length <= first_real + 1 + MOST_AHEAD
        return resized(position, before, now, place, ended=ended) if is_repeated and is_direct else None
    # The items are parts of batches. A rank that gets its batches from another one has taken none.
    if before.first_take and first_real < position.taken - 2:
        return None
    is_alike = len({_growth_of_items(*pair) for pair in pairs.values()}) == 1
    if not is_alike or not all(old.has_order_of(new) for old, new in pairs.values()):
        now = now._replace(order="")
    if is_alike and first_real < position.taken and before.first_take == now.first_take:
        return resized(position, before, now, place)
    return _resized_groups(position, before, now, place)


def _growth_of_items(before: BatchForm, now: BatchForm) -> Fraction:
    """Returns the samples of an item now, relative to those before. A wrapper may make one item of several batches."""
    if not before.is_resized_to(now):
        return Fraction(1)
    if before.first_take and now.first_take:
        return Fraction(now.size * now.first_take, before.size * before.first_take)
    return Fraction(now.size, before.size)


def resized(position: Position, before: BatchForm, now: BatchForm, place: str, *, ended: int = 0) -> Resized:
    """Converts the position of an iterable with one item for each batch, which has ``ended`` some whole passes."""
    is_unused = position.is_last_unused
    used = position.taken - is_unused - ended * before.length
    batches, repeated = divmod(used * before.size, now.size)
    # The last batch of a pass may be smaller, or be dropped.
    if repeated and 0 < before.length <= used:
        batches, repeated = batches + 1, 0
    if 0 < now.length <= batches:
        batches, repeated, is_unused = now.length, 0, False
    is_known = before.has_order_of(now)
    if not batches and not is_unused:
        # The first batch has been taken already.
        batches, is_known = 1, False
    in_pass = batches + is_unused

    def first_real(saved: int) -> int:
        return min(saved * before.size // now.size, in_pass - 1)

    converted = _at_item(position._replace(is_last_unused=is_unused), ended * now.length + in_pass, first_real)
    return _described(converted, before, now, place, repeated * now.ranks if is_known else None)


def _resized_groups(position: Position, before: BatchForm, now: BatchForm, place: str) -> Resized:
    """Converts the position of an iterable whose items have several batches. All earlier ones are loaded again."""
    items, rest = divmod(position.taken - position.is_last_unused, _growth_of_items(before, now))
    taken = items + position.is_last_unused
    is_known = before.has_order_of(now) and not rest and taken > 0
    return _described(_at_item(position, max(taken, 1), lambda _: 0), before, now, place, 0 if is_known else None)


def _at_item(position: Position, taken: int, first_real: Callable[[int], int]) -> Position:
    """Returns ``position`` at the item ``taken``, without what describes batches of the former size.

    ``first_real`` converts the number of the first batch that a pass may not skip.
    """
    count, saved = position.passes or (0, {})
    passes = {
        number: each | {"first real": first_real(each["first real"]), "orders": {}, BATCHING: ()}
        for number, each in saved.items()
    }
    # A sampler may shuffle when the first batch is taken.
    draws = {number: states for number, states in position.draws.items() if number == 1}
    return position._replace(taken=taken, states={}, digests={}, draws=draws, passes=(count, passes) if count else None)


def _described(position: Position, before: BatchForm, now: BatchForm, place: str, repeated: int | None) -> Resized:
    """Describes a conversion. ``repeated`` is the number of samples that are used again, or None if that is unknown."""
    change = f"the batch size has changed from {before.size} to {now.size}"
    if repeated is None:
        text = (
            f"{change}, and perhaps the order with it: in the interrupted pass of {place}, samples may be repeated or "
            "left out"
        )
    elif repeated:
        text = f"{change}: in the interrupted pass of {place}, {repeated} samples are repeated, and none is left out"
    else:
        text = f"{change}, and {place} continues with the next sample"
    return Resized(position, (before.size, now.size), text)
