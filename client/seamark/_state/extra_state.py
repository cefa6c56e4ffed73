"""Loads the extra state of modules, also if it is a pickle of Transformer Engine.

Its layers refuse their own pickle unless a variable says that it is trusted, because a pickle can call any function.
So the saved one is read without calling what it names, and the layer gets a new pickle of the result.
"""

from __future__ import annotations

import contextlib
import inspect
import io
import os
import pickle
from collections.abc import Iterator
from typing import Any, ClassVar

import torch
from torch import nn

from seamark._state.encoding import memory_of
from seamark._state.variables.kinds import find_loaded
from seamark._torch.serialization import TENSOR_BUILDERS

TRUST = "NVTE_ALLOW_UNSAFE_PICKLE_EXTRA_STATE"
RECIPES = "transformer_engine.common.recipe"
FUNCTIONS = ("amax_compute_algo", "scaling_factor_compute_algo")
"""The fields of a recipe that may have a function. Layers call only those of the recipe that the script passes."""


def is_pickle(value: Any) -> bool:
    """Whether ``value`` is a tensor of bytes that begin and end as a pickle does."""
    if type(value) is not torch.Tensor or value.dtype is not torch.uint8 or value.dim() != 1 or not len(value):
        return False
    return bool(value[0] == ord(pickle.PROTO) and value[-1] == ord(pickle.STOP))


def load_extra_state(module: nn.Module, state: Any) -> None:
    """Calls a module's ``set_extra_state``. If it refuses a pickle that is harmless, calls it again with trust."""
    try:
        module.set_extra_state(state)
    except RuntimeError as refusal:
        if not is_pickle(state):
            raise
        checked = io.BytesIO()
        try:
            _RecipeWriter(checked).dump(_RecipeReader(io.BytesIO(memory_of(state))).load())
        except (pickle.UnpicklingError, EOFError) as error:
            raise RuntimeError(f"{refusal} ({error})") from error
        with _trusted():
            module.set_extra_state(torch.frombuffer(bytearray(checked.getvalue()), dtype=torch.uint8))


@contextlib.contextmanager
def _trusted() -> Iterator[None]:
    before = os.environ.get(TRUST)
    os.environ[TRUST] = "1"
    try:
        yield
    finally:
        del os.environ[TRUST]
        if before is not None:
            os.environ[TRUST] = before


class _Unknown:
    """Stands in for any other name in a pickle, and for the result of calling that name."""

    name: ClassVar[tuple[str, str]]

    def __init__(self, *_: Any) -> None:
        pass

    def __setstate__(self, _: Any) -> None:
        pass


class _RecipeReader(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        """Resolves only what builds a tensor or one of Transformer Engine's recipes."""
        if (module, name) in TENSOR_BUILDERS:
            return TENSOR_BUILDERS[module, name]
        found = find_loaded(module, name)
        if isinstance(found, type) and found.__module__ == RECIPES:
            return found
        return type("Unknown", (_Unknown,), {"name": (module, name)})


class _RecipeWriter(pickle.Pickler):
    def reducer_override(self, thing: Any) -> Any:
        """Gives a recipe its functions back, and refuses any other `_Unknown`."""
        if unknown := _unknown_in(thing):
            raise pickle.UnpicklingError(
                f"the pickle names {'.'.join(unknown.name)}, which is neither a tensor nor a recipe"
            )
        if type(thing).__module__ == RECIPES:
            for field in FUNCTIONS:
                if _unknown_in(value := getattr(thing, field, None)):
                    _put_function(thing, field, value)
        return NotImplemented


def _unknown_in(value: Any) -> type[_Unknown] | None:
    kind = value if isinstance(value, type) else type(value)
    return kind if issubclass(kind, _Unknown) else None


def _put_function(recipe: Any, field: str, value: Any) -> None:
    function = find_loaded(*value.name) if callable(value) else None
    if inspect.isroutine(function):
        vars(recipe)[field] = function
    else:
        # Only a call could build this one, such as a partial. The next forward pass sets the script's own recipe.
        del vars(recipe)[field]
