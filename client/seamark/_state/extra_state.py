"""Loads the extra state of modules, also if it is a pickle of Transformer Engine.

Its layers refuse their own pickle unless a variable says that it is trusted, because a pickle can call any function.
So the saved one is read with only tensors and recipes allowed, and the layer gets a new pickle of the result.
"""

from __future__ import annotations

import contextlib
import io
import os
import pickle
from collections.abc import Iterator
from typing import Any

import torch
from torch import nn

from seamark._state.encoding import memory_of
from seamark._state.variables.kinds import find_loaded
from seamark._torch.serialization import TENSOR_BUILDERS

TRUST = "NVTE_ALLOW_UNSAFE_PICKLE_EXTRA_STATE"
RECIPES = "transformer_engine.common.recipe"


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
        try:
            contents = _RecipeReader(io.BytesIO(memory_of(state))).load()
        except (pickle.UnpicklingError, EOFError) as error:
            raise RuntimeError(f"{refusal} ({error})") from error
        with _trusted():
            module.set_extra_state(torch.frombuffer(bytearray(pickle.dumps(contents)), dtype=torch.uint8))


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


class _RecipeReader(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        """Resolves only what builds a tensor or one of Transformer Engine's recipes."""
        if (module, name) in TENSOR_BUILDERS:
            return TENSOR_BUILDERS[module, name]
        found = find_loaded(module, name)
        if not isinstance(found, type) or found.__module__ != RECIPES:
            raise pickle.UnpicklingError(f"the pickle names {module}.{name}, which is neither a tensor nor a recipe")
        return found
