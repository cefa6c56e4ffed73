"""Turns what has changed since a baseline into plain data and tensors. The tensors are not copied.

This is a stored format. A *value* is a scalar, or a tuple that begins with one of these words:

=======  ============================  ======================================================================
atom     name, plain data              one of ``kinds.ATOMS``, or a member of an enum
old      path                          an object of the baseline
new      number                        an entry of "nodes", which several values may share
left     size                          stays as the new process has it. With None, nothing is lost by that
=======  ============================  ======================================================================

A *node* is a tuple that begins with "tensor", "alias", "array", "generator", "iterator", "file", "memmap",
"no_grad", "subclass", "table" or "object"; the methods of `VariableWriter` and ``input_files`` show the rest. The
result has these keys:

=======  =====================================================================================================
changes  for each part of an old object or each scope: its path, the part, the keys, their values, and the
         removed keys. These are None if the keys are all that it has, and the keys are None for a sequence
data     for each old tensor, array, generator, iterator, input file or shuffled list: its path, and its state
nodes    as above
tensors  by number
shared   only if a node is a part of an optimizer's state: by its number, the optimizer's name, the index of
         the parameter, and the key. Without a key, it is the parameter's whole entry
=======  =====================================================================================================

With ``SEAMARK_LEAVE_OUT``, the key "left_out" has the names that the result lacks for that reason. A snapshot's key
"growing" has the names of the variables that grow without bound, and "uncounted" those of generators that lack a
position.
"""

from __future__ import annotations

import array
import enum
import mmap
import types
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn
from torch.utils.hooks import RemovableHandle

from seamark._base.user_code import is_users_class, is_users_function
from seamark._state.random_numbers import is_generator, state_of
from seamark._state.variables import functions, input_files, kinds, tables
from seamark._state.variables.baseline import LONG, Baseline, Contents, Node, Path
from seamark._state.variables.equal_functions import are_equal, handles_in, has_its_first_hooks
from seamark._state.variables.kinds import ATOMS, ATTRIBUTES, ITEMS, SCALARS, SEQUENCE, Kind
from seamark._state.variables.leave_out import left_out
from seamark._state.variables.too_large import TooLargeValues
from seamark._state.variables.watches import LongWatch, Watch
from seamark._torch import data_loader, gpu
from seamark._torch.modules import INTERNALS, has_reducer
from seamark._torch.tensors import has_memory, is_sharded, local

NOT_NEEDED = ("left", None)
FACTORIES = {kind.__name__: kind for kind in (list, set, dict, int, float, str)}


class Budget(NamedTuple):
    """How large the value of one variable or attribute may be. Ten scalars in a container count as one value."""

    values: float
    bytes: float


WHOLE = Budget(100_000, float("inf"))
SMALL = Budget(2_000, 1 << 20)
"""The budget for dataset caches, and for the start-of-epoch state that every snapshot of the epoch contains."""


class Others(NamedTuple):
    """Callbacks through which `VariableWriter` queries the rest of a snapshot.

    Attributes:
        is_kept: returns whether a tensor is saved elsewhere in the snapshot.
        parameter_like: returns the parameter or buffer whose memory a tensor is, or else one with the same sharding.
        position_of: returns what an iterator was made from and its position; None if these are not known.
    """

    is_kept: Callable[[torch.Tensor], bool]
    parameter_like: Callable[[torch.Tensor], torch.Tensor | None]
    position_of: Callable[[Any], tuple[Any, Any] | None]


class _TooLarge(Exception):
    pass


class VariableWriter:
    """Serializes the script's changed variables for one snapshot.

    Attributes:
        left: maps the path of each incompletely saved value to the reason and a signature for detecting changes.
        sizes: maps the path of each value that has tensors or arrays to their bytes and the value.
        inputs: the paths of variables that refer to a queue, a pipe or an input file whose position is not saved.
    """

    def __init__(
        self, baseline: Baseline, others: Others, too_large: TooLargeValues, room: Budget, of_data_sets: Budget
    ) -> None:
        self._baseline, self._others, self._room, self._of_data_sets = baseline, others, room, of_data_sets
        self._too_large = too_large
        self._changes: list[tuple[Any, ...]] = []
        self._data: list[tuple[Path, Any]] = []
        self._nodes: list[Any] = []
        self._tensors: list[torch.Tensor] = []
        self._written: dict[int, tuple[int, Any]] = {}
        """Maps an object's id to its node number and the object, which is kept alive so that its id is not reused."""
        self._left_out = left_out()
        self._path: Path = ()
        self._values = self._bytes = 0.0
        self.left: dict[Path, tuple[str, object]] = {}
        self.sizes: dict[Path, tuple[int, Any]] = {}
        self.inputs: list[Path] = []

    def result(self, of_optimizers: Iterable[tuple[Path, Any]] = ()) -> dict[str, Any]:
        """Returns everything added so far. ``of_optimizers`` yields the path and object of optimizer state entries."""
        shared = {self._written[id(part)][0]: place for place, part in of_optimizers if id(part) in self._written}
        saved: dict[str, Any] = {
            "changes": self._changes,
            "data": self._data,
            "nodes": self._nodes,
            "tensors": dict(enumerate(self._tensors)),
        } | ({"shared": shared} if shared else {})
        return self._left_out.removed_from(saved | {"left_out": self._left_out.used}) if self._left_out.names else saved

    def add_variables(self, scope: str, variables: Mapping[str, Any]) -> None:
        """Adds the changed variables of ``scope``, or all of them if the scope is not in the baseline."""
        root = self._baseline.roots.get(scope)
        if names := self._wanted((scope, ATTRIBUTES), root.changed_keys(variables) if root else list(variables)):
            # A new variable with a function is from an import in the loop, which runs again.
            lost = [name for name in names if root and name in root.first and self._is_lost_function(variables[name])]
            changed = {name: variables[name] for name in names}
            values = self._changed_values(self._room, (scope, ATTRIBUTES), changed, lost, root.first if root else {})
            self._changes.append(((scope,), ATTRIBUTES, names, values, []))

    def add_holder(self, holder: Contents) -> None:
        """Adds the changes in one part of a baseline object."""
        node, part, thing = holder.node, holder.part, holder.node.get()
        if self._left_out.covers_path(node.path) or has_its_first_hooks(holder):
            return
        room = self._of_data_sets if node.is_data_set else self._room
        if part in (ITEMS, SEQUENCE) and kinds.length(thing, part) > max(LONG, len(holder.first)):
            self._add_whole(node.path, thing, part, room)
            return
        now = kinds.contents(thing, part)
        keys, removed = holder.changed_keys(now), holder.removed_keys(now)
        if tables.STORAGE in keys and tables.is_table(thing):
            self._data.append((node.path, self._within(room, node.path, self._node_of_table, thing)))
        elif part == SEQUENCE or not set(map(type, (*keys, *removed))) <= {str, int}:
            if keys or removed:
                self._add_whole(node.path, thing, part, room)
        elif (keys := self._wanted((*node.path, part), keys)) or removed:
            lost = [key for key in keys if self._is_lost_function(now[key])]
            if lost and part == ATTRIBUTES and not is_users_class(type(thing)):
                # A library sets such a function at its first use, and must not take that for done in a new process.
                lost += [key for key in keys if holder.first_value(key) is None]
            values = self._changed_values(room, (*node.path, part), {key: now[key] for key in keys}, lost, holder.first)
            self._changes.append((node.path, part, keys, values, removed))

    def add_watched(self, number: int, watch: Watch) -> None:
        """Adds the object with this id, which has changed."""
        node, thing = self._baseline.nodes[number], watch.get()
        if self._left_out.covers_path(node.path):
            return
        room = self._of_data_sets if node.is_data_set and isinstance(watch, LongWatch) else self._room
        if not isinstance(watch, LongWatch):
            self._data.append((node.path, self._within(room, node.path, self._node_of_data, thing)))
        elif (order := watch.order()) is not None:
            self._data.append((node.path, ("order", self._number_of(order, is_counted=False))))
        else:
            self._add_whole(node.path, thing, watch.part, room)

    def add_iterator(self, path: Path, position: Any) -> None:
        """Adds an iterator of the baseline."""
        self._data.append((path, ("iterator", None, position)))

    def add_file(self, path: Path, file: Any) -> None:
        """Adds an input file of the baseline."""
        if self._left_out.covers_path(path):
            return
        if node := input_files.packed_file(file):
            self._data.append((path, node))
        else:
            self.inputs.append(path)

    def _wanted(self, place: Path, keys: list[Any]) -> list[Any]:
        """Returns the keys that the user has not left out, so that the others cost no time and cause no warning."""
        return [key for key in keys if not self._left_out.covers_path((*place, key))] if self._left_out.names else keys

    def _changed_values(
        self, room: Budget, place: Path, changed: Mapping[Any, Any], lost: list[Any], first: Mapping[Any, Any]
    ) -> list[Any]:
        """Serializes the values in ``changed``, which replace those of the baseline in ``first``.

        Keys in ``lost`` are omitted, and the new process names them as lost unless it has set them again.
        """
        values: list[Any] = []
        for key, thing in changed.items():
            if type(old := first.get(key)) is Node and are_equal(old.get(), thing):
                values.append(("old", old.path))
            elif (handles := handles_in(thing)) and not self._baseline.node_of(thing):
                values.append(("left", 0) if any(map(self._is_of_saved_hook, handles)) else NOT_NEEDED)
            else:
                values.append(("left", 0) if key in lost else self._within(room, (*place, key), self.value, thing))
        return values

    def _is_of_saved_hook(self, handle: RemovableHandle) -> bool:
        """Whether a restore registers this handle's hook, which no handle of the new process can then remove."""
        hooks = handle.hooks_dict_ref() or {}
        holder = (node := self._baseline.node_of(hooks)) and node.holders.get(ITEMS)
        if not holder or handle.id not in hooks or handle.id in holder.first or has_its_first_hooks(holder):
            return False
        return not _is_wrapper(hooks[handle.id])

    def _is_lost_function(self, thing: Any) -> bool:
        """Whether ``thing`` is a library function, such as ``F.gelu``, that a saved state may not refer to."""
        if type(thing) is types.BuiltinFunctionType:
            is_of_library = isinstance(thing.__self__, types.ModuleType | None)
        else:
            is_function = type(thing) is types.FunctionType and not functions.is_restorable(thing)
            is_of_library = is_function and "<locals>" not in thing.__code__.co_qualname
        return is_of_library and not self._baseline.node_of(thing)

    def _add_whole(self, path: Path, thing: Any, part: str, room: Budget) -> None:
        found = self._within(room, path, lambda whole: self._part(whole, part), thing)
        if found[0] == "left":
            self._data.append((path, found))
        else:
            self._changes.append((path, part, *found, None))

    def _within(self, room: Budget, path: Path, write: Callable[[Any], Any], thing: Any) -> Any:
        if type(thing) in SCALARS:
            return thing
        self._path, (self._values, self._bytes), nodes, tensors = path, room, len(self._nodes), len(self._tensors)
        # A path stands for a variable's value, and also for the contents of the object that it had in the baseline.
        key = path, room, write == self.value
        if self._too_large.skips(key, thing):
            return self._left(thing, "is too large")
        try:
            written = write(thing)
        except (_TooLarge, RecursionError):
            self._too_large.note(key, thing)
            del self._nodes[nodes:], self._tensors[tensors:]
            self._written = {number: entry for number, entry in self._written.items() if entry[0] < nodes}
            return self._left(thing, "is too large")
        if len(self._tensors) > tensors:
            self.sizes[path] = sum(tensor.nbytes for tensor in self._tensors[tensors:]), thing
        return written

    def _left(self, thing: Any, why: str) -> tuple[str, int]:
        size = len(thing) if type(thing) in kinds.CONTAINERS else 0
        self.left[self._path] = why, (id(thing), size)
        return "left", size

    # --- values --------------------------------------------------------------------------------------------

    def value(self, thing: Any) -> Any:
        """Serializes ``thing`` to a *value* of the format described in the module docstring."""
        if type(thing) in SCALARS:
            return thing
        self._use(1)
        if id(thing) in self._written:
            return "new", self._written[id(thing)][0]
        if (kind := kinds.kind_of(thing)) is Kind.ATOM:
            return _atom(thing)
        if old := self._baseline.node_of(thing) or self._baseline.twin_of(thing):
            return "old", old.path
        if kind is Kind.OF_PROCESS and not self._baseline.is_closed(thing) and (node := _node_of_input(thing)):
            self._written[id(thing)] = len(self._nodes), thing
            self._nodes.append(node)
            return "new", len(self._nodes) - 1
        inner = functions.inside_no_grad(thing)
        is_of_process = (kind is Kind.OF_PROCESS or _is_wrapper(thing)) and not functions.is_restorable(inner or thing)
        if is_of_process or self._baseline.is_closed(thing):
            # A data set has a smaller budget. What it reads is a part of its loader's position.
            if self._bytes == WHOLE.bytes and kinds.is_input(thing):
                self.inputs.append(self._path)
            return NOT_NEEDED
        if (watcher := data_loader.watcher_of(thing)) and watcher.is_in_snapshots:
            return NOT_NEEDED
        position = self._others.position_of(thing) if kind is Kind.ITERATOR else None
        is_subclass = kind is Kind.CLOSED and _is_plain_subclass(thing)
        if (kind is Kind.CLOSED and not is_subclass) or (kind is Kind.ITERATOR and position is None):
            return self._left(thing, f"has a {type(thing).__name__}, whose state can't be read")
        number = len(self._nodes)
        self._written[id(thing)] = number, thing
        self._nodes.append(None)
        if position:
            self._nodes[number] = "iterator", self.value(position[0]), position[1]
        elif is_subclass:
            plain = self.value(torch.Tensor.as_subclass(thing, torch.Tensor).detach())
            self._nodes[number] = "subclass", plain, class_name(thing), self.value(dict(vars(thing)))
        elif tables.is_table(thing):
            self._nodes[number] = self._node_of_table(thing)
        elif inner:
            self._nodes[number] = "no_grad", self.value(inner)
        else:
            self._nodes[number] = self._node_of_data(thing) if kind is Kind.DATA else self._node_of_object(thing)
        return "new", number

    def _values_of(self, things: Iterable[Any]) -> list[Any]:
        found = list(things)
        self._use(len(found) / 10)
        return found if set(map(type, found)) <= SCALARS else [self.value(thing) for thing in found]

    def _part(self, thing: Any, part: str) -> tuple[list[Any] | None, list[Any]]:
        # The copy of a long container would take longer than all the rest.
        if part in (ITEMS, SEQUENCE) and kinds.length(thing, part) / 10 > self._values:
            raise _TooLarge
        if part == SEQUENCE:
            return None, self._values_of(kinds.members(thing, part))
        found = kinds.contents(thing, part)
        if part == ATTRIBUTES:
            # A module has a dozen dicts for hooks, which its constructor makes.
            ignored = self._baseline.ignored_keys(thing)
            is_module = ignored is INTERNALS
            found = {k: v for k, v in found.items() if k not in ignored and not (is_module and _is_empty(k, v))}
        return self._values_of(found), self._values_of(found.values())

    def _node_of_object(self, thing: Any) -> tuple[Any, ...]:
        room = self._values, self._bytes
        if is_data_set := issubclass(type(thing), torch.utils.data.Dataset):
            self._values, self._bytes = min(room[0], SMALL.values), min(room[1], SMALL.bytes)
        parts = {part: self._part(thing, part) for part in kinds.container_kinds(type(thing))}
        if is_data_set:
            self._values, self._bytes = room
        detail: Any = thing.maxlen if isinstance(thing, deque) else None
        if isinstance(thing, defaultdict):
            factory = thing.default_factory
            detail = factory.__name__ if factory in FACTORIES.values() else self.value(factory)  # type: ignore[union-attr]
        elif type(thing) is types.FunctionType:
            detail = functions.name_of(thing)
        return "object", class_name(thing), parts, detail

    def _node_of_table(self, table: Any) -> tuple[Any, ...]:
        if len(table) / 10 > self._values:
            raise _TooLarge
        if (plain := tables.plain_table(table)) is None:
            return self._left(table, f"has a {type(table).__name__} with a data type that NumPy lacks")
        return "table", self.value(plain)

    def _node_of_data(self, thing: Any) -> tuple[Any, ...]:
        if isinstance(thing, torch.Tensor):
            return self._node_of_tensor(thing)
        if is_generator(type(thing)):
            place = isinstance(thing, torch.Generator) and gpu.place_of(thing.device)
            return "generator", class_name(thing), state_of(thing), place
        kind = thing.typecode if isinstance(thing, array.array) else type(thing).__name__
        # A view would keep a bytearray from growing.
        values = np.asarray(thing) if isinstance(thing, np.ndarray) else np.frombuffer(bytes(thing), np.uint8)
        self._use(0, values.nbytes)
        data = np.require(values, requirements=["C", "W"]).reshape(-1).view(np.uint8)
        return "array", self._number_of(torch.from_numpy(data), is_counted=False), kind, values.dtype.str, values.shape

    def _node_of_tensor(self, tensor: torch.Tensor) -> tuple[Any, ...]:
        if not has_memory(tensor) or self._others.is_kept(tensor):
            return NOT_NEEDED
        own, like = local(tensor), self._others.parameter_like(tensor)
        old = None if like is None or like is tensor else self._baseline.node_of(like)
        if old and own.numel() and local(like).data_ptr() == own.data_ptr() and not tensor.requires_grad:
            # A state_dict() has such tensors.
            return "alias", old.path
        is_trained = tensor.requires_grad and tensor.is_leaf
        gradient = self.value(tensor.grad) if is_trained else None
        strides = None if own.is_contiguous() else own.stride()
        kind = "parameter" if isinstance(tensor, nn.Parameter) else "tensor"
        sharded_as = (old.path if old else ()) if is_sharded(tensor) else None
        return "tensor", self._number_of(own), kind, gpu.place_of(own.device), is_trained, gradient, strides, sharded_as

    def _number_of(self, tensor: torch.Tensor, *, is_counted: bool = True) -> int:
        self._use(0, tensor.nbytes if is_counted else 0)
        self._tensors.append(tensor)
        return len(self._tensors) - 1

    def _use(self, values: float, size: int = 0) -> None:
        self._values, self._bytes = self._values - values, self._bytes - size
        if self._values < 0 or self._bytes < 0:
            raise _TooLarge


def class_name(thing: Any) -> tuple[str, str]:
    """Returns the module and qualified name of an object's class, or of the object itself if it is a function."""
    named = thing if type(thing) is types.FunctionType else type(thing)
    return str(named.__module__), named.__qualname__


def _atom(thing: Any) -> tuple[Any, ...]:
    if isinstance(thing, enum.Enum):
        return "atom", "enum", (*class_name(thing), thing.name)
    return next(("atom", name, plain(thing)) for name, (kind, plain, _) in ATOMS.items() if isinstance(thing, kind))


def _node_of_input(thing: Any) -> tuple[Any, ...] | None:
    if issubclass(type(thing), np.memmap):
        return input_files.packed_memmap(thing)
    can_be_opened = input_files.is_input_file(thing) and type(thing) is not mmap.mmap
    return input_files.packed_file(thing) if can_be_opened else None


def _is_plain_subclass(thing: Any) -> bool:
    """Whether ``thing`` is a non-trainable tensor of a user subclass that only adds methods and attributes."""
    if not issubclass(kind := type(thing), torch.Tensor) or not is_users_class(kind):
        return False
    is_plain = kind.__torch_dispatch__ is torch.Tensor.__torch_dispatch__
    return is_plain and not (thing.is_leaf and thing.requires_grad) and has_memory(thing)


def _is_wrapper(thing: Any) -> bool:
    """Whether ``thing`` is a library function, class or DDP wrapper, which the script's code must recreate."""
    if type(thing) is types.FunctionType:
        return not is_users_function(thing)
    return issubclass(type(thing), type) or (issubclass(type(thing), nn.Module) and has_reducer(thing))


def _is_empty(name: str, value: Any) -> bool:
    return name.startswith("_") and name in vars(_PLAIN_MODULE) and not value


_PLAIN_MODULE = nn.Module()
