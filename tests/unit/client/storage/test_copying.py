"""Copies from the host's memory. Nothing reads a watched tensor before ``finish``, so each write meets the copy."""

from __future__ import annotations

import ctypes
import math
import os

import pytest
import torch

from seamark._state.checksums import content_of
from seamark._state.encoding import bytes_of
from seamark._storage.memory import copying, packing, page_watch
from seamark._storage.memory.page_watch import page_marks
from support.copies import Copier

needs_marks = pytest.mark.skipif(page_marks() is None, reason="needs Linux 6.7 and userfaultfd")
SIZE = (1 << 19) + 3
"""As floats, a little more than one piece."""


@pytest.fixture(autouse=True)
def _each_state_is_large(monkeypatch):
    monkeypatch.setattr(packing, "LARGE_STATE", 0)


def awkward_tensors():
    noise = torch.randn(3 * SIZE)
    square = noise[:160_000].view(400, 400)
    large = [noise, noise[1:SIZE], square.T, square.bfloat16(), square.cfloat().conj(), noise[:99_999] > 0]
    return [*large, noise[:0], noise[7], noise[:3] > 0, noise[:9:2].double(), torch.arange(5)]


@pytest.mark.parametrize("kind", ["stable", "changing"])
@pytest.mark.parametrize("stores", [True, False])
def test_a_copy_has_the_bytes_and_checksums_of_its_tensors(kind, stores):
    copier = Copier(**{kind: awkward_tensors()}, stores=stores)
    assert copier.begin().finish() == copying.CopyResult(list(map(content_of, copier.tensors)))
    for number, tensor in enumerate(copier.tensors if stores else ()):
        assert torch.equal(copier.data(number), bytes_of(tensor))
        assert copier.arrangement.offsets[number] % tensor.itemsize == 0


@pytest.mark.parametrize("kind", ["stable", "changing"])
@pytest.mark.parametrize("stores", [True, False])
def test_a_copy_finds_the_tensors_with_nan(kind, stores):
    tensors = [torch.ones(size) for size in (SIZE, SIZE, SIZE, 5, 5)]
    tensors[0][0], tensors[2][-1], tensors[4][2] = math.nan, math.inf, math.nan
    assert Copier(**{kind: tensors}, stores=stores).begin().finish().not_finite == {0, 2, 4}


def through_the_kernel(tensor):
    with open("/dev/zero", "rb") as zeros:
        os.readv(zeros.fileno(), [tensor.numpy()[9_000:9_001]])


WRITES = {
    "one value through .data": lambda tensor: tensor.data[12_345].add_(1),
    "numpy": lambda tensor: tensor.numpy().put(12_345, 7),
    "a pointer": lambda tensor: ctypes.memset(tensor.data_ptr() + 50_000, 1, 1),
    "a system call": through_the_kernel,
    "a change that is undone": lambda tensor: tensor.neg_().neg_(),
    "freed memory": lambda tensor: tensor.untyped_storage().resize_(0),
}


@needs_marks
@pytest.mark.parametrize("write", WRITES)
@pytest.mark.parametrize("stores", [True, False])
def test_each_write_during_the_copy_is_found(write, stores):
    # The C library gives a block of this size back to the kernel at once.
    copier = Copier([torch.ones(SIZE), torch.ones(9 << 20), torch.ones(SIZE)], stores=stores)
    assert not copier.begin().finish().changed
    page_marks().join_pages(math.inf)
    copy = copier.begin()
    WRITES[write](copier.tensors[1])
    assert copy.finish().changed == {1}


@needs_marks
@pytest.mark.parametrize("stores", [True, False])
def test_the_pages_at_the_ends_and_a_swap_of_the_memory_do_not_disturb_it(stores):
    whole = torch.randn(SIZE + 2)
    weight = whole[1:-1]
    expected, copy = content_of(weight), Copier([weight], stores=stores).begin()
    whole[:2], whole[-2:] = 0, 0
    weight.data = torch.zeros(SIZE)
    assert copy.finish() == copying.CopyResult([expected])


@needs_marks
def test_a_write_to_a_neighbour_in_the_same_huge_page_is_not_blamed_on_others():
    copier = Copier(torch.ones(4 << 20).split(100_000))
    copier.begin().finish()
    page_marks().join_pages(math.inf)
    copy = copier.begin()
    copier.tensors[20].zero_()
    assert copy.finish().changed == {20}


@needs_marks
def test_a_second_copy_does_not_hide_a_write_from_the_first():
    weight = torch.ones(SIZE)
    first = Copier([weight]).begin()
    weight[12_345] = 2
    second = Copier([weight]).begin()
    assert (first.finish().changed, second.finish().contents) == ({0}, [content_of(weight)])


@pytest.mark.parametrize("why", ["an old kernel", "shared memory"])
def test_what_cannot_be_watched_is_copied_at_once(why, monkeypatch):
    weight = torch.ones(SIZE)
    weight.share_memory_() if why == "shared memory" else monkeypatch.setattr(page_watch, "page_marks", lambda: None)
    expected, copy = content_of(weight), Copier([weight]).begin()
    weight.zero_()
    assert copy.finish() == copying.CopyResult([expected])
