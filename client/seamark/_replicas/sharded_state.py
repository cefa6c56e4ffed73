"""Sharded tensors (torch's ``DTensor``) in a state that one replica group sends to another one.

A rank heals from the rank of the same number, which has the same shard. So only the local shard is sent, along with
metadata that describes the sharding. The receiver puts it onto its own device mesh, whose process groups are not those
of the sender.
"""

from __future__ import annotations

import copy
import sys
from collections import OrderedDict
from collections.abc import Callable, Iterator
from typing import Any

from seamark._torch.distributed import PLACEMENTS

SHARD = "seamark.sharded"
"""The dict key that marks a serialized sharded tensor and holds its local shard."""


def without_meshes(state: Any) -> Any:
    """Returns ``state`` with each sharded tensor replaced by a description and its local shard."""
    kind = _sharded_type()
    if kind is None:
        return state

    def described(value: Any) -> Any:
        if not isinstance(value, kind):
            return value
        mesh = value.device_mesh
        return {
            SHARD: value.to_local().detach(),
            "mesh": _name_of(mesh),
            "device": value.to_local().device.type,
            "placements": [_code_of(placement) for placement in value.placements],
            "shape": list(value.shape),
            "stride": list(value.stride()),
        }

    return replaced(state, described)


def with_meshes(state: Any, own_state: Callable[[], Any]) -> Any:
    """Reverses ``without_meshes``: rebuilds the sharded tensors in ``state`` on this process's device meshes.

    Args:
        state: the state of another replica group.
        own_state: returns this replica group's state, whose sharded tensors have the meshes.

    Raises:
        ValueError: this replica group has no such mesh.
    """
    meshes: dict[str, Any] = {}

    def sharded(value: Any) -> Any:
        if not isinstance(value, dict) or SHARD not in value:
            return value
        from torch.distributed.tensor import DTensor

        if not meshes:
            meshes.update((_name_of(tensor.device_mesh), tensor.device_mesh) for tensor in _sharded_in(own_state()))
        mesh = meshes.get(value["mesh"])
        if mesh is None:
            raise ValueError(
                f"the state of another replica group is sharded over a mesh {value['mesh']}, and this one has "
                f"{', '.join(meshes) or 'no sharded tensor'}: shard the model in the same way in all replica groups"
            )
        return DTensor.from_local(
            value[SHARD].to(value["device"]),
            mesh,
            [_placement_of(code) for code in value["placements"]],
            run_check=False,
            shape=tuple(value["shape"]),
            stride=tuple(value["stride"]),
        )

    return replaced(state, sharded)


def replaced(value: Any, replace: Callable[[Any], Any]) -> Any:
    """Applies ``replace`` to the leaves of nested data. Containers in which nothing changes are not copied."""
    changed = replace(value)
    if changed is not value:
        return changed
    if type(value) in (dict, OrderedDict):
        items = {key: replaced(item, replace) for key, item in value.items()}
        if all(items[key] is item for key, item in value.items()):
            return value
        changed = copy.copy(value)  # keeps the version numbers that a module's state has beside its items
        changed.update(items)
        return changed
    if type(value) in (list, tuple):
        parts = [replaced(item, replace) for item in value]
        return value if all(new is old for new, old in zip(parts, value, strict=True)) else type(value)(parts)
    return value


def _sharded_type() -> Any:
    """DTensor; None if nothing in this process has imported it, because then no tensor is sharded."""
    return getattr(sys.modules.get("torch.distributed.tensor"), "DTensor", None)


def _sharded_in(value: Any) -> Iterator[Any]:
    kind = _sharded_type()
    if kind is not None and isinstance(value, kind):
        yield value
    elif isinstance(value, dict):
        for item in value.values():
            yield from _sharded_in(item)
    elif isinstance(value, list | tuple):
        for item in value:
            yield from _sharded_in(item)


def _name_of(mesh: Any) -> str:
    """Returns a name for a mesh's layout, such as ``shard=4,tensor=2``, which is equal for equivalent meshes."""
    names = mesh.mesh_dim_names or map(str, range(mesh.ndim))
    return ",".join(f"{name}={size}" for name, size in zip(names, mesh.shape, strict=True))


def _code_of(placement: Any) -> list[Any]:
    kind = type(placement).__name__
    if kind not in PLACEMENTS:
        raise TypeError(f"a tensor with the placement {placement!r} can't be sent to another replica group")
    return [kind, *(getattr(placement, name) for name in PLACEMENTS[kind])]


def _placement_of(code: list[Any]) -> Any:
    from torch.distributed.tensor import placement_types

    kind, *arguments = code
    if kind not in PLACEMENTS:  # received data must not name anything else to call
        raise ValueError(f"the state of another replica group has a tensor with an unknown placement, {kind!r}")
    return getattr(placement_types, kind)(**dict(zip(PLACEMENTS[kind], arguments, strict=True)))
