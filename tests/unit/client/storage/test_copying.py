"""Copies from the host's memory."""

from __future__ import annotations

import math

import pytest
import torch

from seamark._state.checksums import content_of
from seamark._state.encoding import bytes_of
from seamark._storage.memory import copying, packing
from support.copies import Copier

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


def test_the_copy_is_complete_before_the_step():
    weight = torch.ones(SIZE)
    expected, copy = content_of(weight), Copier([weight]).begin()
    weight.zero_()
    assert copy.finish() == copying.CopyResult([expected])


def test_a_large_tensor_is_only_copied_before_the_step(monkeypatch):
    with monkeypatch.context() as before_the_step:
        before_the_step.setattr(copying, "xxhash", None)
        before_the_step.setattr(copying, "is_finite", None)
        copy = Copier([torch.full((SIZE,), math.nan)]).begin()
    assert copy.finish().not_finite == {0}
