"""Turns what has changed since a baseline into plain data and tensors. The tensors are not copied.

This is a stored format. A *value* is a scalar, or a tuple that begins with one of these words:

=======  ============================  ======================================================================
atom     name, plain data              one of ``kinds.ATOMS``, a member of an enum, a sentinel, or a function of torch
old      path                          an object of the baseline
weak     path                          a weak reference to such an object
new      number                        an entry of "nodes", which several values may share
left     size, perhaps True            stays as the new process has it. With None, nothing is lost by that. True marks
                                       data, as opposed to an object of a library
=======  ============================  ======================================================================

A *node* is a tuple that begins with "tensor", "alias", "array", "generator", "iterator", "file", "memmap",
"no_grad", "subclass", "wrapper", "table", "objects" or "object"; the methods of `VariableWriter` and ``input_files``
show the rest. ``packing`` has further nodes: in the place of the keys or values of a long container stands a list of
one column. The result has these keys:

=======  =====================================================================================================
changes  for each part of an old object or each scope: its path, the part, the keys, their values, and the
         removed keys. These are None if the keys are all that it has, and the keys are None for a sequence
data     for each old tensor, array, generator, iterator, input file or shuffled list: its path, and its state.
         An input file without a position has "read", and the bytes that it has read
nodes    as above
tensors  by number
shared   only if a node is a part of an optimizer's state: by its number, the optimizer's name, the index of
         the parameter, and the key. Without a key, it is the parameter's whole entry
=======  =====================================================================================================

With ``SEAMARK_LEAVE_OUT``, the key "left_out" has the names that the result lacks for that reason. A snapshot's key
"growing" has the names of the variables that grow without bound.
"""

from __future__ import annotations

import array
import enum
import math
import mmap
import types
import weakref
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Container, Iterable, Mapping
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn
from torch.utils.hooks import RemovableHandle

from seamark._base.free_memory import free_bytes, total_bytes
from seamark._base.user_code import is_users_class, is_users_function
from seamark._state.encoding import pack
from seamark._state.random_numbers import is_generator, state_of
from seamark._state.subclasses import packed_wrapper
from seamark._state.variables import functions, input_files, kinds, tables
from seamark._state.variables.baseline import LONG, Baseline, Contents, Node, Path
from seamark._state.variables.equal_functions import are_equal, handles_in, has_its_first_hooks
from seamark._state.variables.kinds import ATOMS, ATTRIBUTES, ITEMS, SCALARS, SEQUENCE, Kind, class_name
from seamark._state.variables.leave_out import left_out
from seamark._state.variables.losses import collects, may_change_training
from seamark._state.variables.packing import Packer
from seamark._state.variables.watches import LongWatch, OpaqueWatch, Watch
from seamark._torch import data_loader, gpu
from seamark._torch.modules import INTERNALS, has_reducer
from seamark._torch.tensors import address_of, has_memory, is_sharded, is_wrapper, local, unsharded

NOT_NEEDED = ("left", None)
FACTORIES = {kind.__name__: kind for kind in (list, set, dict, int, float, str)}


class Budget(NamedTuple):
    """How large the value of one variable or attribute may be. Ten scalars in a container count as one value."""

    values: float
    bytes: float


WHOLE = Budget(math.inf, math.inf)
SMALL = Budget(2_000, 1 << 20)
"""The budget for the start-of-epoch state, which is taken in each epoch and is a part of each of its snapshots."""
SHORT_SERIES = 16
"""The length above which the start-of-epoch state packs a list of tensors or NumPy numbers, such as losses."""
RESERVE = 0.1
"""The share of the memory that the copies for a snapshot must leave free."""
UNCHECKED_BYTES = 8 << 20
"""The size of the copies that are made between two looks at the free memory."""


class Others(NamedTuple):
    """Callbacks through which `VariableWriter` queries the rest of a snapshot.

    Attributes:
        is_kept: returns whether a tensor is saved elsewhere in the snapshot.
        parameter_like: returns the parameter or buffer whose memory a tensor is, or else one with the same sharding.
        position_of: returns what an iterator was made from and its position; None if these are not known.
        addresses: returns the addresses of all tensors for which the first two callbacks may say so.
        shared: returns the ids of the objects in the optimizers' states.
    """

    is_kept: Callable[[torch.Tensor], bool]
    parameter_like: Callable[[torch.Tensor], torch.Tensor | None]
    position_of: Callable[[Any], tuple[Any, Any] | None]
    addresses: Callable[[], Collection[int]] = tuple
    shared: Callable[[], Collection[int]] = tuple


class _TooLarge(Exception):
    pass


class VariableWriter:
    """Serializes the script's changed variables for one snapshot.

    Attributes:
        nodes: the nodes so far.
        unsaved_data: maps the path of each value that is too large, or is a container of the baseline with an
            object that can't be saved, to a noun phrase for what is missing.
        obstacles: the same for those whose loss may change the training, and for such opaque objects.
        sizes: maps the path of each value that has tensors or arrays to their bytes and the value.
        for_census: the objects of the process and the iterators without a position, each with its path.
    """

    def __init__(self, baseline: Baseline, others: Others, room: Budget = WHOLE) -> None:
        self._baseline, self._others, self._room = baseline, others, room
        self._packer = Packer(weakref.proxy(self), baseline)
        self._changes: list[tuple[Any, ...]] = []
        self._data: list[tuple[Path, Any]] = []
        self.nodes: list[Any] = []
        self._tensors: list[torch.Tensor] = []
        self._written: dict[int, tuple[int, Any]] = {}
        """Maps an object's id to its node number and the object, which is kept alive so that its id is not reused."""
        self._left_out = left_out()
        self._path: Path = ()
        self._values = self._bytes = 0.0
        self._unchecked_bytes = 0
        self._is_in_data_set = False
        self._takes_tensors = True
        self._unsaved = ""
        """What the value that is being written lacks."""
        self.unsaved_data: dict[Path, str] = {}
        self.obstacles: dict[Path, str] = {}
        self.sizes: dict[Path, tuple[int, Any]] = {}
        self.for_census: list[tuple[Path, Any]] = []

    def result(self, of_optimizers: Iterable[tuple[Path, Any]] = ()) -> dict[str, Any]:
        """Returns everything added so far. ``of_optimizers`` yields the path and object of optimizer state entries."""
        shared = {self._written[id(part)][0]: place for place, part in of_optimizers if id(part) in self._written}
        saved: dict[str, Any] = {
            "changes": self._changes,
            "data": self._data,
            "nodes": self.nodes,
            "tensors": dict(enumerate(self._tensors)),
        } | ({"shared": shared} if shared else {})
        return self._left_out.removed_from(saved | {"left_out": self._left_out.used}) if self._left_out.names else saved

    def has_written(self, thing: object) -> bool:
        """Whether ``thing`` has a node."""
        return id(thing) in self._written

    def add_variables(self, scope: str, variables: Mapping[str, Any]) -> None:
        """Adds the changed variables of ``scope``, or all of them if the scope is not in the baseline."""
        root = self._baseline.roots.get(scope)
        self._is_in_data_set = False
        if names := self._wanted((scope, ATTRIBUTES), root.changed_keys(variables) if root else list(variables)):
            # A new variable with a function is from an import in the loop, which runs again.
            lost = [name for name in names if root and name in root.first and self._is_lost_function(variables[name])]
            changed = {name: variables[name] for name in names}
            values = self._changed_values((scope, ATTRIBUTES), changed, lost, root.first if root else {})
            self._changes.append(((scope,), ATTRIBUTES, names, values, []))

    def add_holder(self, holder: Contents) -> None:
        """Adds the changes in one part of a baseline object."""
        node, part, thing = holder.node, holder.part, holder.node.get()
        if self._left_out.covers_path(node.path) or has_its_first_hooks(holder):
            return
        self._is_in_data_set = node.is_data_set
        length = kinds.length(thing, part) if part in (ITEMS, SEQUENCE) else 0
        if length > len(holder.first) and (length > LONG or part == SEQUENCE):
            self._add_whole(node.path, thing, part)
            return
        now = kinds.contents(thing, part)
        keys, removed = holder.changed_keys(now), holder.removed_keys(now)
        if tables.STORAGE in keys and tables.is_table(thing):
            self._data.append((node.path, self._within(node.path, self._node_of_table, thing)))
        elif part == SEQUENCE or not set(map(type, (*keys, *removed))) <= {str, int}:
            if keys or removed:
                self._add_whole(node.path, thing, part)
        elif (keys := self._wanted((*node.path, part), keys)) or removed:
            lost = [key for key in keys if self._is_lost_function(now[key])]
            if lost and part == ATTRIBUTES and not is_users_class(type(thing)):
                # A library sets such a function at its first use, and must not take that for done in a new process.
                lost += [key for key in keys if holder.first_value(key) is None]
            values = self._changed_values((*node.path, part), {key: now[key] for key in keys}, lost, holder.first)
            self._changes.append((node.path, part, keys, values, removed))

    def add_watched(self, number: int, watch: Watch) -> None:
        """Adds the object with this id, which has changed."""
        node, thing = self._baseline.nodes[number], watch.get()
        if self._left_out.covers_path(node.path):
            return
        self._is_in_data_set = node.is_data_set
        if isinstance(watch, OpaqueWatch):
            self._data.append((node.path, self._within(node.path, self._left, thing)))
            self._note_obstacle(node.path)
        elif not isinstance(watch, LongWatch):
            self._data.append((node.path, self._within(node.path, self._node_of_data, thing)))
        elif (order := watch.order()) is not None:
            self._data.append((node.path, ("order", self._number_of(order, is_counted=False))))
        else:
            self._add_whole(node.path, thing, watch.part)

    def add_distant(self, node: Node) -> None:
        """Adds all contents of an object at which the baseline's walk has stopped, and which has changed."""
        if self._left_out.covers_path(node.path):
            return
        self._is_in_data_set = node.is_data_set
        # A copy can't stand in for a library's view of the weights or the gradients.
        self._takes_tensors = node.room is None
        thing = node.get()
        for part in kinds.container_kinds(type(thing)):
            if not kinds.can_change(type(thing), part):
                self._add_immutable(node.path, thing, part)
            elif part in (ITEMS, SEQUENCE):
                self._add_whole(node.path, thing, part)
            else:
                now = kinds.contents(thing, part)
                keys = [key for key in now if key not in self._baseline.ignored_keys(thing)]
                values = [self._within((*node.path, part, key), self.value, now[key]) for key in keys]
                self._changes.append((node.path, part, keys, values, []))
        self._takes_tensors = True

    def _add_immutable(self, path: Path, thing: Any, part: str) -> None:
        """Adds a tuple or the like whose members have changed. The reader fills these in place."""
        found = self._within(path, lambda whole: [self.value(each) for each in kinds.members(whole, part)], thing)
        self._data.append((path, ("members", part, found) if type(found) is list else found))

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
            self._data.append((path, ("read", input_files.bytes_read(file))))

    def _wanted(self, place: Path, keys: list[Any]) -> list[Any]:
        """Returns the keys that the user has not left out, so that the others cost no time and cause no warning."""
        return [key for key in keys if not self._left_out.covers_path((*place, key))] if self._left_out.names else keys

    def _changed_values(
        self, place: Path, changed: Mapping[Any, Any], lost: list[Any], first: Mapping[Any, Any]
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
                values.append(("left", 0) if key in lost else self._within((*place, key), self.value, thing))
        return values

    def _is_of_saved_hook(self, handle: RemovableHandle) -> bool:
        """Whether a restore registers this handle's hook, which no handle of the new process can then remove."""
        hooks = handle.hooks_dict_ref() or {}
        holder = (node := self._baseline.node_of(hooks)) and node.holders.get(ITEMS)
        if not holder or handle.id not in hooks or handle.id in holder.first or has_its_first_hooks(holder):
            return False
        return not _is_wrapper(hooks[handle.id])

    def _is_lost_function(self, thing: Any) -> bool:
        """Whether ``thing`` is a library function, such as ``torch.load``, that a saved state may not refer to."""
        if type(thing) is types.BuiltinFunctionType:
            is_of_library = isinstance(thing.__self__, types.ModuleType | None)
        else:
            is_function = type(thing) is types.FunctionType and not functions.is_restorable(thing)
            is_of_library = is_function and "<locals>" not in thing.__code__.co_qualname
        return is_of_library and not self._baseline.node_of(thing) and not functions.mathematical_name(thing)

    def _add_whole(self, path: Path, thing: Any, part: str) -> None:
        found = self._within(path, lambda whole: self._part(whole, part), thing)
        if self._unsaved:
            self.unsaved_data[path] = self._unsaved
            self._note_obstacle(path, is_history=collects(self._baseline, thing))
        if found[0] == "left":
            self._data.append((path, found))
        else:
            self._changes.append((path, part, *found, None))

    def _within(self, path: Path, write: Callable[[Any], Any], thing: Any) -> Any:
        """Serializes the value of one variable or attribute with ``write``, or leaves all of it out."""
        if type(thing) in SCALARS:
            return thing
        self._path = path
        self._values, self._bytes = self._room
        self._unsaved = ""
        nodes, tensors = len(self.nodes), len(self._tensors)
        try:
            written = write(thing)
        except (_TooLarge, RecursionError) as error:
            if len(self.nodes) > nodes:
                self._written = {number: entry for number, entry in self._written.items() if entry[0] < nodes}
                self._packer.forget(nodes)
            del self.nodes[nodes:], self._tensors[tensors:]
            self._unsaved = "the deeply nested data" if isinstance(error, RecursionError) else "the large data"
            self.unsaved_data[path] = self._unsaved
            self._note_obstacle(path, is_history=isinstance(error, _TooLarge) and self._takes_tensors)
            return "left", 0, True
        if len(self._tensors) > tensors:
            self.sizes[path] = sum(tensor.nbytes for tensor in self._tensors[tensors:]), thing
        return written

    def _note_obstacle(self, path: Path, *, is_history: bool = False) -> None:
        # What is too large for a smaller budget comes from a snapshot.
        if self._room is WHOLE and may_change_training(self._baseline, path, is_history=is_history):
            self.obstacles[path] = self._unsaved

    def _left(self, thing: Any) -> tuple[Any, ...]:
        self._unsaved = f"the {type(thing).__name__}"
        return ("left", 0, True) if kinds.is_unreadable_data(thing) else ("left", 0)

    # --- values --------------------------------------------------------------------------------------------

    def value(self, thing: Any) -> Any:
        """Serializes ``thing`` to a *value* of the format described in the module docstring."""
        if type(thing) in SCALARS:
            return thing
        self.use(1)
        if id(thing) in self._written:
            return "new", self._written[id(thing)][0]
        if type(thing) in (dict, list, tuple) and (node := self._node_of_row(thing)):
            return self._add_node(thing, node)
        if (kind := kinds.kind_of(thing)) is Kind.ATOM:
            return _atom(thing)
        if old := self._baseline.node_of(thing) or self._baseline.twin_of(thing):
            return "old", old.path
        # The stubs say that each reference has a callback.
        is_plain_reference = type(thing) is weakref.ref and getattr(thing, "__callback__", None) is None
        if is_plain_reference and (old := self._baseline.node_of(thing())):
            return "weak", old.path
        if node := self._packer.member(thing) or self._node_of_input(thing, kind):
            return self._add_node(thing, node)
        if type(thing) in kinds.SENTINELS and kinds.find_loaded(thing.__module__, thing.__name__) is thing:
            return "atom", "sentinel", (thing.__module__, thing.__name__)
        if kind is Kind.OF_PROCESS and (kinds.is_unreadable_data(thing) or kinds.sign_of_opaque(thing)):
            return self._left(thing)
        if name := functions.mathematical_name(thing):
            return "atom", "function", name
        inner = functions.inside_no_grad(thing)
        is_of_process = (kind is Kind.OF_PROCESS or _is_wrapper(thing)) and not functions.is_restorable(inner or thing)
        if is_of_process or self._baseline.is_closed(thing):
            self._leave_to_census(thing)
            return NOT_NEEDED
        if (watcher := data_loader.watcher_of(thing)) and watcher.is_in_snapshots:
            return NOT_NEEDED
        position = self._others.position_of(thing) if kind is Kind.ITERATOR else None
        is_subclass = kind is Kind.CLOSED and _is_plain_subclass(thing)
        if kind is Kind.CLOSED and not is_subclass:
            return self._left(thing)
        if kind is Kind.ITERATOR and position is None:
            self._leave_to_census(thing)
            return "left", 0
        _, number = self._add_node(thing, None)
        if position:
            self.nodes[number] = "iterator", self.value(position[0]), position[1]
        elif is_subclass:
            plain = self.value(torch.Tensor.as_subclass(thing, torch.Tensor).detach())
            self.nodes[number] = "subclass", plain, class_name(thing), self.value(dict(vars(thing)))
        elif tables.is_table(thing):
            self.nodes[number] = self._node_of_table(thing)
        elif inner:
            self.nodes[number] = "no_grad", self.value(inner)
        else:
            self.nodes[number] = self._node_of_data(thing) if kind is Kind.DATA else self._node_of_object(thing)
        return "new", number

    def _add_node(self, thing: Any, node: tuple[Any, ...] | None) -> tuple[str, int]:
        number = len(self.nodes)
        self._written[id(thing)] = number, thing
        self.nodes.append(node)
        return "new", number

    def _node_of_row(self, row: Any) -> tuple[Any, ...] | None:
        """Returns the node of a short, new dict, list or tuple of scalars, and None for any other.

        This is a shortcut to the result of `_node_of_object`, because each epoch writes all rows of a history.
        """
        if len(row) > LONG or id(row) in self._baseline.nodes or self._packer.member(row):
            return None
        keys = list(row) if type(row) is dict else None
        values = list(row if keys is None else row.values())
        scalars = keys + values if keys else values
        if not SCALARS.issuperset(map(type, scalars)) or self._baseline.is_closed(row) or "__spec__" in scalars:
            return None
        self.use(len(scalars) / 10)
        return "object", ("builtins", type(row).__name__), {SEQUENCE if keys is None else ITEMS: (keys, values)}, None

    def _leave_to_census(self, thing: Any) -> None:
        # What a data set reads is a part of its loader's position.
        if not self._is_in_data_set:
            self.for_census.append((self._path, thing))

    def _node_of_input(self, thing: Any, kind: Kind) -> tuple[Any, ...] | None:
        if kind is not Kind.OF_PROCESS or self._baseline.is_closed(thing):
            return None
        if issubclass(type(thing), np.memmap):
            return input_files.packed_memmap(thing)
        can_be_opened = input_files.is_input_file(thing) and type(thing) is not mmap.mmap
        return input_files.packed_file(thing) if can_be_opened else None

    def _values_of(self, things: Iterable[Any]) -> list[Any]:
        found = list(things)
        self.use(len(found) / 10)
        return found if set(map(type, found)) <= SCALARS else [self.value(thing) for thing in found]

    def _part(self, thing: Any, part: str) -> tuple[list[Any] | None, list[Any]]:
        length = kinds.length(thing, part) if part in (ITEMS, SEQUENCE) else 0
        # The copy of a long container would take longer than all the rest.
        if length / 10 > self._values:
            raise _TooLarge
        is_packed = length > LONG or (length > SHORT_SERIES and self._room is not WHOLE and _is_series(thing))
        # A column has no place for the name of an item.
        if is_packed and not (self._left_out.names and self._left_out.leads_to_one(self._path)):
            keys = [self._packer.column(kinds.keys_of(thing))] if part == ITEMS else None
            return keys, [self._packer.column(list(kinds.members(thing, part)))]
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
        was_in_data_set = self._is_in_data_set
        self._is_in_data_set |= issubclass(type(thing), torch.utils.data.Dataset)
        try:
            parts = {part: self._part(thing, part) for part in kinds.container_kinds(type(thing))}
        finally:
            self._is_in_data_set = was_in_data_set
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
            return self._left(table)
        return "table", self.value(plain)

    def _node_of_data(self, thing: Any) -> tuple[Any, ...]:
        if isinstance(thing, torch.Tensor):
            return self._node_of_tensor(thing)
        if is_generator(type(thing)):
            place = isinstance(thing, torch.Generator) and gpu.place_of(thing.device)
            return "generator", class_name(thing), state_of(thing), place
        if isinstance(thing, np.ndarray) and thing.dtype.hasobject:
            if thing.size / 10 > self._values:
                raise _TooLarge
            return "objects", thing.shape, self._packer.column(list(thing.flat))
        kind = thing.typecode if isinstance(thing, array.array) else type(thing).__name__
        # A view would keep a bytearray from growing.
        values = np.asarray(thing) if isinstance(thing, np.ndarray) else np.frombuffer(bytes(thing), np.uint8)
        self.use(0, values.nbytes)
        data = np.require(values, requirements=["C", "W"]).reshape(-1).view(np.uint8)
        number = self._number_of(torch.from_numpy(data), is_counted=False)
        return "array", number, kind, kinds.plain_dtype(values.dtype), values.shape

    def _node_of_tensor(self, tensor: torch.Tensor) -> tuple[Any, ...]:
        if not has_memory(tensor) or self._others.is_kept(tensor):
            return NOT_NEEDED
        own = unsharded(tensor) if is_wrapper(tensor) else local(tensor)
        like = self._others.parameter_like(tensor)
        old = None if like is None or like is tensor else self._baseline.node_of(like)
        if old and own.numel() and address_of(like) == address_of(own) and not tensor.requires_grad:
            # A state_dict() has such tensors.
            return "alias", old.path
        if not self._takes_tensors:
            raise _TooLarge
        sharded_as = (old.path if old else ()) if is_sharded(tensor) else None
        if is_wrapper(own):
            return self._node_of_wrapper(own, sharded_as)
        is_trained = tensor.requires_grad and tensor.is_leaf
        gradient = self.value(tensor.grad) if is_trained else None
        strides = None if own.is_contiguous() else own.stride()
        kind = "parameter" if isinstance(tensor, nn.Parameter) else "tensor"
        return "tensor", self._number_of(own), kind, gpu.place_of(own.device), is_trained, gradient, strides, sharded_as

    def _node_of_wrapper(self, wrapper: torch.Tensor, sharded_as: Path | None) -> tuple[Any, ...]:
        try:
            skeleton, parts = pack(packed_wrapper(wrapper))
        except TypeError:
            return self._left(wrapper)
        values = []
        for part in parts:
            place = gpu.place_of(part.device)
            strides = None if part.is_contiguous() else part.stride()
            node = "tensor", self._number_of(part), "tensor", place, False, None, strides, None
            values.append(self._add_node(part, node))
        return "wrapper", skeleton, values, sharded_as

    def _number_of(self, tensor: torch.Tensor, *, is_counted: bool = True) -> int:
        self.use(0, tensor.nbytes if is_counted else 0)
        self._tensors.append(tensor)
        return len(self._tensors) - 1

    # --- for the packer ------------------------------------------------------------------------------------

    def use(self, values: float, size: int = 0) -> None:
        """Counts values and bytes against the budget of the variable that is being written."""
        self._values -= values
        self._bytes -= size
        if self._values < 0 or self._bytes < 0:
            raise _TooLarge

    def need_memory(self, size: int) -> None:
        """Gives up the variable that is being written if a copy of ``size`` bytes would leave too little memory."""
        if size > self._bytes:
            raise _TooLarge
        self._unchecked_bytes += size
        if self._unchecked_bytes > UNCHECKED_BYTES:
            self._unchecked_bytes = 0
            if free_bytes() - size < RESERVE * total_bytes():
                raise _TooLarge

    def apart(self) -> Iterable[Container[int]]:
        """Returns the ids of the objects that need a value of their own."""
        return self._written, self._baseline.nodes, self._others.shared()

    def can_stack(self, tensor: torch.Tensor) -> bool:
        """Whether a tensor may be saved as a mere copy of its elements."""
        if kinds.kind_of(tensor) is not Kind.DATA or (tensor.requires_grad and tensor.is_leaf):
            return False
        return has_memory(tensor) and tensor.is_contiguous() and tensor.data_ptr() not in self._others.addresses()


def _atom(thing: Any) -> tuple[Any, ...]:
    if isinstance(thing, enum.Enum):
        return "atom", "enum", (*class_name(thing), thing.name)
    return next(("atom", name, plain(thing)) for name, (kind, plain, _) in ATOMS.items() if isinstance(thing, kind))


def _is_series(thing: Any) -> bool:
    """Whether ``thing`` is a list of tensors or NumPy numbers. A restore makes these anew, also without a pack."""
    if type(thing) not in (list, deque):
        return False
    return all(kind is torch.Tensor or issubclass(kind, np.number) for kind in set(map(type, thing)))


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
