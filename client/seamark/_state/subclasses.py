"""Saves and restores *wrappers*: the tensor subclasses whose values are in inner tensors, such as torchao's.

A new process has its weights and buffers already, so only their inner tensors are saved, and are loaded in place.
Any other wrapper, as in an optimizer's state, becomes a dict with the name of its class and its attributes. This is a
stored format. To rebuild a wrapper imports nothing, and runs no code of the classes that the dict names.
"""

from __future__ import annotations

import dataclasses
import enum
import functools
from collections.abc import Mapping
from typing import Any

import torch

from seamark._state.variables.kinds import ATOMS, SCALARS, class_name, find_loaded, made_immutable
from seamark._torch.tensors import (
    PART,
    attributes_of_wrapper,
    inner_names,
    new_wrapper,
    parts_of,
    tensors_in,
    unsharded,
)

FORM = " form"
"""The key that marks a dict as a packed object. Its value is "wrapper", "dataclass", "tuple", "enum" or "atom"."""
ATTRIBUTES = " attributes"


def with_parts(tensors: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """Returns this rank's plain tensors in a table of weights or buffers, without copying them."""
    return {key + suffix: part for key, tensor in tensors.items() for suffix, part in parts_of(tensor).items()}


def by_owner(table: Mapping[str, torch.Tensor]) -> dict[str, dict[str, torch.Tensor]]:
    """Splits a result of `with_parts` into the `parts_of` each weight or buffer."""
    found: dict[str, dict[str, torch.Tensor]] = {}
    for key, part in table.items():
        owner, separator, path = key.partition(PART)
        found.setdefault(owner, {})[separator + path] = part
    return found


def owner_of(key: str) -> str:
    """Returns the name of the weight or buffer to which a key of `with_parts` belongs."""
    return key.partition(PART)[0]


def load_parts(tensor: torch.Tensor, saved: Mapping[str, torch.Tensor]) -> None:
    """Gives a tensor the values that `parts_of` has returned, in place."""
    present = parts_of(tensor)
    for suffix, values in saved.items():
        part = present.get(suffix)
        if part is None or (suffix and (part.shape != values.shape or 0 in part.stride())):
            _replace_part(tensor, suffix, values.to(tensor.device, copy=True))
        elif part.data_ptr() != values.data_ptr():
            part.copy_(values)
    # An inner tensor may be optional, like the scale that a float8 weight gets after its first update.
    for suffix in present.keys() - saved.keys():
        _replace_part(tensor, suffix, None)


def _replace_part(tensor: torch.Tensor, suffix: str, part: torch.Tensor | None) -> None:
    if not suffix:
        raise ValueError("a tensor has another class than in the saved state")
    _, *path, name = suffix.split(PART)
    owner = functools.reduce(lambda outer, key: vars(outer)[key], path, unsharded(tensor))
    if not inner_names(owner) or not isinstance(vars(owner).get(name), torch.Tensor | None):
        raise ValueError(f"a {type(owner).__name__} has no inner tensor {name}")
    vars(owner)[name] = part


def packed_wrapper(value: Any) -> Any:
    """Returns a wrapper, or one of its attributes, as tensors and plain data. The tensors are not copied.

    What a new process could not rebuild stays as it is, so that ``pack`` names it.
    """
    kind = type(value)
    if kind in SCALARS or kind is torch.Tensor:
        return value
    if kind in (list, tuple):
        return kind(map(packed_wrapper, value))
    if kind is dict:
        return {key: packed_wrapper(item) for key, item in value.items()}
    for name, (atom, plain, _) in ATOMS.items():
        if isinstance(value, atom):
            return {FORM: "atom", "name": name, "value": plain(value)}
    form = _form_of(value) if find_loaded(*class_name(value)) is kind else None
    return value if form is None else {"class": class_name(value), **packed_wrapper(form)}


def _form_of(value: Any) -> dict[str, Any] | None:
    if isinstance(value, torch.Tensor):
        names = set(inner_names(value))
        if value.requires_grad or unsharded(value) is not value or not names or not names <= vars(value).keys():
            return None
        layout = {"shape": tuple(value.shape), "strides": value.stride(), "dtype": value.dtype}
        return {FORM: "wrapper", ATTRIBUTES: attributes_of_wrapper(value), **layout}
    if isinstance(value, enum.Enum):
        return {FORM: "enum", "name": value.name}
    if isinstance(value, tuple):
        return {FORM: "tuple", "items": list(value)}
    if dataclasses.is_dataclass(value) and hasattr(value, "__dict__"):
        return {FORM: "dataclass", ATTRIBUTES: vars(value)}
    return None


def is_packed_wrapper(value: object) -> bool:
    """Whether ``value`` stands for a wrapper in a packed state."""
    return type(value) is dict and value.get(FORM) == "wrapper"


def with_wrappers(state: Any) -> Any:
    """Reverses `packed_wrapper` throughout a state. Each wrapper uses the given tensors, on their devices.

    Raises:
        TypeError: the state names a class that the script has not imported, or one of the wrong kind.
    """
    if type(state) in (list, tuple):
        return type(state)(map(with_wrappers, state))
    if type(state) is not dict:
        return state
    fields = {key: with_wrappers(value) for key, value in state.items()}
    if FORM not in state:
        return fields
    if state[FORM] == "atom":
        return ATOMS[state["name"]][2](state["value"])
    kind = find_loaded(*state["class"])
    match state[FORM] if isinstance(kind, type) else None:
        case "wrapper" if issubclass(kind, torch.Tensor) and hasattr(kind, "__tensor_flatten__"):
            device = tensors_in(state[ATTRIBUTES])[0].device
            made = new_wrapper(kind, fields["shape"], fields["strides"], fields["dtype"], device)
        case "dataclass" if hasattr(kind, "__dataclass_fields__"):
            made = object.__new__(kind)
        case "tuple" if issubclass(kind, tuple):
            return made_immutable(kind, None, fields["items"])
        case "enum" if issubclass(kind, enum.Enum):
            return kind.__members__[fields["name"]]
        case _:
            raise TypeError(f"the script has imported no {state[FORM]} {'.'.join(state['class'])}")
    vars(made).update(fields[ATTRIBUTES])
    return made
