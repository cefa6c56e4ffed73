"""A function or hook that the loop sets again is no loss, and one that differs is never taken for the first."""

from __future__ import annotations

import copy
import functools
import types
import unittest

import pytest
from torch import nn

from seamark._worker.errors.suspects import SUSPECTS
from support.variables import fresh_process, load, stored, variables_of

pytestmark = pytest.mark.usefixtures(fresh_process.__name__)


def resumed(make, change):
    """Returns the object of a new process, and the names that its verdict would call not restored."""
    saving = variables_of(first := make())
    change(first)
    state = stored(saving.packed(tuple))
    differing = load(second := make(), state).not_restored(state)
    return second, [*SUSPECTS.lost, *differing]


def leaky(slope, function=nn.functional.leaky_relu):
    return functools.partial(function, negative_slope=slope)


@pytest.mark.parametrize(
    ("later", "lost"),
    [(leaky(0.5), []), (leaky(0.25), ["root['act']"]), (leaky(0.5, nn.functional.leaky_relu_), ["root['act']"])],
)
def test_a_partial_of_a_library_is_lost_only_if_it_differs(later, lost) -> None:
    assert resumed(lambda: {"act": leaky(0.5)}, lambda root: root.update(act=later))[1] == lost


def scale(layer, factor, *, as_list):
    for handle in getattr(layer, "handles", []) if as_list else filter(None, [getattr(layer, "handles", None)]):
        handle.remove()
    handle = layer.register_forward_hook(lambda _, __, ___, output: factor * output, with_kwargs=True)
    layer.handles = [handle] if as_list else handle
    return layer


@pytest.mark.parametrize("as_list", [False, True])
def test_an_equal_hook_runs_once_and_its_handle_removes_it(as_list) -> None:
    doubled = functools.partial(scale, factor=2, as_list=as_list)
    layer, lost = resumed(lambda: doubled(nn.Identity()), doubled)
    assert (layer(1), lost) == (2, [])
    assert scale(layer, 3, as_list=as_list)(1) == 3


@pytest.mark.parametrize("as_list", [False, True])
def test_the_handle_of_another_hook_is_named(as_list) -> None:
    _, lost = resumed(lambda: scale(nn.Identity(), 2, as_list=as_list), lambda old: scale(old, 3, as_list=as_list))
    assert lost == ["root.handles"]


def test_the_handles_of_a_librarys_hooks_are_not_needed() -> None:
    def add_hook(layer):
        # Any closure of a library stands for the hook that transformers adds to the embeddings again and again.
        layer.handles = [layer.register_forward_pre_hook(unittest.skip("never called"))]
        return layer

    assert resumed(lambda: add_hook(nn.Identity()), add_hook)[1] == []


def counter():
    count = 0

    def advance():
        nonlocal count
        count += 1

    return {"advance": advance, "read": lambda: count}


def test_functions_that_share_a_variable_stay_together() -> None:
    root, lost = resumed(counter, lambda old: old.update(counter()))
    root["advance"]()
    assert (root["read"](), lost) == (1, [])


def test_copies_of_a_class_and_its_methods_lose_nothing() -> None:
    def make():
        class Net(nn.Module):
            def forward(self, inputs):
                return super().forward(inputs)

        return Net()

    def pickle_by_value(net):
        copy.deepcopy(net)
        # cloudpickle gives the class that it loads such functions.
        forward, kind = type(net).forward, type(net)
        kind.forward = types.FunctionType(forward.__code__, {"__name__": __name__}, closure=(types.CellType(kind),))

    assert resumed(make, pickle_by_value)[1] == []
