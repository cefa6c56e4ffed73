"""Applies the changes that a `VariableWriter` recorded, possibly in another process, to a baseline's objects.

The changes may come from a file, so they can't call arbitrary functions: objects are created only from classes that the
script has imported, and without running their constructors. ``functions`` defines which functions may be named.

An object that the script has already recreated is updated in place, so that it keeps unsaved state such as hooks. A
tensor is overwritten only if it is in the baseline or is trainable, because a batch may be a view of the dataset.

What the script creates together at its first use is restored whole, or left as the setup made it. Then the script
creates it again. Trainable weights are restored in any case.
"""

from __future__ import annotations

import array
import dataclasses
import enum
import functools
import random
import sys
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Container, Iterator, Mapping
from types import CellType, MethodType, SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import nn

from seamark._base.user_code import is_users_class
from seamark._state.in_place import can_take
from seamark._state.random_numbers import set_state
from seamark._state.state_dicts import from_builtin
from seamark._state.variables import first_use, functions, input_files, kinds, tables
from seamark._state.variables.baseline import MISSING, Baseline, Contents, Path, shown
from seamark._state.variables.kinds import ATOMS, ITEMS, SCALARS, SEQUENCE, Kind
from seamark._state.variables.nodes import has_weights, reachable
from seamark._state.variables.watches import LongWatch
from seamark._state.variables.writer import FACTORIES, class_name
from seamark._torch import gpu
from seamark._torch.data_loader import PRIVATE_ITERATOR
from seamark._torch.hooks import enable_step_hooks, mark_as_scheduled
from seamark._torch.modules import STRUCTURE
from seamark._torch.tensors import has_memory, is_sharded, local

BIT_GENERATORS: dict[str, Any] = {kind.__name__: kind for kind in np.random.BitGenerator.__subclasses__()}
GENERATORS: dict[str, Callable[[Any, int], Any]] = {
    "random": lambda _, __: random.Random(0),
    "torch._C": lambda _, place: torch.Generator(gpu.device_at(place)),
    "numpy.random.mtrand": lambda _, __: np.random.RandomState(0),
    "numpy.random._generator": lambda state, _: np.random.Generator(BIT_GENERATORS[state["bit_generator"]](0)),
}


class _Missing(Exception):
    """Raised when a saved value can't be recreated and the new process has no value to use instead."""

    def __init__(self, *, is_loss: bool = True) -> None:
        self.is_loss = is_loss


class VariableReader:
    """Applies saved variable changes in a single pass.

    Args:
        baseline: this process's baseline.
        saved: as ``VariableWriter.result`` returns it. None of its tensors is kept.
        ready: objects that are already restored, keyed by node number: iterators and parts of optimizer state.

    Attributes:
        lost: the variables and attributes that could not be given their values.
        left_as_made: those that are left as the setup made them, because they belong to a value that is missing.
        files: the path, object and saved position of each input file.
        missing_files: the names of the input files and memmaps that are gone, or too short for their positions.
        old_iterators: the baseline's iterators that have a saved position, each with that position.
    """

    def __init__(self, baseline: Baseline, saved: Mapping[str, Any], ready: Mapping[int, Any]) -> None:
        self._baseline, self._saved = baseline, saved
        self._made: dict[int, Any] = dict(ready)
        self._filled: set[int] = set()
        self._helpers: set[type] = set()
        """Classes whose instances are recreated only if all of their attributes can be restored."""
        self._iterators: dict[int, Any] = {}
        self._incomplete: dict[int, tuple[type, list[str]]] = {}
        """By node number, the class of each new object that lacks attributes, and their names."""
        self._path: Path = ()
        self.files: list[tuple[Path, Any, int]] = []
        self.missing_files: list[str] = []
        self.lost: list[Path] = []
        self.left_as_made: list[Path] = []
        self.old_iterators: list[tuple[Any, Any]] = []

    @property
    def has_lost_weights(self) -> bool:
        """Whether `apply` failed to restore a trainable tensor."""
        nodes = enumerate(self._saved["nodes"])
        old = (node for path, node in self._saved["data"] if path in self.lost)
        return any(node[0] == "tensor" and node[4] for node in (*old, *(n for at, n in nodes if at not in self._made)))

    def apply(self, only: Container[Path] | None = None, *, keeps_locals: bool = False) -> None:
        """Applies all changes, or those at some paths.

        With ``keeps_locals``, the functions that were called in the loop keep the scalars that they have.
        """
        # These come first, because a new tensor may be a view of one of them.
        for path, node in self._saved["data"]:
            if only is None or path in only:
                self._try(path, self._fill_old, path, node)
        scopes = self._baseline.variables(also_unused=True)
        for path, part, keys, values, removed in self._saved["changes"]:
            if removed is None:
                if only is None or path in only:
                    self._try(path, self._replace, path, part, keys, values)
                continue
            wanted = {k: v for k, v in zip(keys, values, strict=True) if only is None or (*path, part, k) in only}
            if len(path) > 1:
                self._try(path, self._update, path, part, wanted, removed if only is None else [])
            elif path[0] in scopes:
                present, root = scopes[path[0]], self._baseline.roots.get(path[0])
                if keeps_locals and root is None:
                    wanted = {k: v for k, v in wanted.items() if type(v) not in SCALARS or k not in present}
                self._baseline.scopes.assign(path[0], self._values_at(path, part, wanted, present, root))

    def new_iterators(self) -> Iterator[tuple[int, Any, Any, Any]]:
        """Yields each iterator that the loop has made: its node's number, this process's one, its source and position.

        Pass the result to `take` before the next one, whose source may refer to it.
        """
        nodes = self._saved["nodes"] if self._iterators else []
        reached = reachable(nodes, [("new", number) for number in self._iterators])
        wanted = [number for number in reached if nodes[number][0] == "iterator"]
        for number in sorted(wanted, key=lambda each: (self._iterators_below(each), each)):
            _, source, position = nodes[number]
            yield number, self._iterators.get(number, MISSING), self._try(None, self._value, source, MISSING), position

    def take(self, number: int, iterator: Any) -> None:
        """Takes an iterator that is at its position."""
        self._made[number] = iterator

    def _iterators_below(self, number: int) -> int:
        nodes = self._saved["nodes"]
        return sum(nodes[each][0] == "iterator" for each in reachable(nodes, [nodes[number][1]]))

    def seek_files(self) -> None:
        """Moves the input files that `apply` has met to their positions. Call it after the iterators have read them."""
        for path, file, position in self.files:
            if not input_files.seek(file, position):
                self.missing_files.append(shown(path))

    def _try(self, path: Path | None, action: Callable[..., Any], *arguments: Any) -> Any:
        self._path = path or self._path
        try:
            return action(*arguments)
        except _Missing as missing:
            if missing.is_loss and path:
                self.lost.append(path)
            return MISSING

    def _values_at(
        self, path: Path, part: str, saved: Mapping[Any, Any], present: Mapping[Any, Any], holder: Contents | None
    ) -> dict[Any, Any]:
        found = {}
        for key, value in saved.items():
            own = present.get(key, MISSING)
            if holder:
                holder.always.add(key)
                # The loop has replaced this value, so it can't stand for one that was left out.
                is_replaced = own is holder.first_value(key) and not self._may_stay(value, own)
                own = MISSING if is_replaced else own
            found[key] = self._try((*path, part, key), self._value, value, own)
        if holder and part in (kinds.ATTRIBUTES, kinds.SLOTS):
            for key in self._left_as_made(holder, saved, found):
                self.left_as_made.append((*path, part, key))
                found[key] = MISSING
        return {key: value for key, value in found.items() if value is not MISSING}

    def _may_stay(self, saved: Any, first: Any) -> bool:
        """Whether the setup's value ``first`` can serve for a saved value that has replaced it.

        That holds for an iterator whose source is not known, as when a script calls ``enumerate(loader)`` again.
        """
        if type(saved) is not tuple or saved[0] != "new":
            return bool(saved == ("left", None))
        word, *details = self._saved["nodes"][saved[1]]
        node = self._baseline.node_of(first)
        if word != "iterator" or details[0] is not None or node is None:
            return False
        values = (value for *_, changed, _ in self._saved["changes"] for value in changed)
        return not any(type(value) is tuple and value == ("old", node.path) for value in values)

    def _left_as_made(self, holder: Contents, saved: Mapping[str, Any], found: Mapping[str, Any]) -> list[str]:
        """Returns the keys of ``found`` that must stay unrestored, so that the script creates a missing value again."""
        missing = [
            key for key, value in found.items() if value is MISSING or (value is None and saved[key] is not None)
        ]
        incomplete = [key for key in saved if key not in missing and self.is_incomplete(saved[key])]
        if not missing and not incomplete:
            return []
        node, left = holder.node, []
        if node.parent:
            code = first_use.of_class(thing if isinstance(thing := node.get(), type) else type(thing))
        else:
            code = first_use.of_scope(*self._baseline.scopes.source_of(node.path[0]))
        for key in (*missing, *incomplete):
            markers = sorted(code.markers_of(key) & saved.keys()) if code.is_needed(key) else []
            markers = [marker for marker in markers if _is_placeholder(holder.first_value(marker))]
            if markers or (key in incomplete and code.is_made_if_missing(key)):
                made_again = {key}.union(*map(code.made_with, markers))
                if not has_weights(self._saved["nodes"], self._saved_values(node.path, holder.part, made_again)):
                    left += [*markers, key]
        return list(dict.fromkeys(left))

    def is_incomplete(self, value: Any) -> bool:
        """Whether a saved value leads to a new object that lacks an attribute which its code needs."""
        numbers = reachable(self._saved["nodes"], [value]) & self._incomplete.keys() if self._incomplete else ()
        lacking = {(kind, tuple(names)) for kind, names in map(self._incomplete.__getitem__, numbers)}
        return any(any(map(first_use.of_class(kind).is_needed, names)) for kind, names in lacking)

    def _saved_values(self, path: Path, part: str, names: Container[str]) -> Iterator[Any]:
        """Yields the saved values of some attributes of the object at ``path``, which may be layers or parameters."""
        places = {path, *((*path, part, table) for table in STRUCTURE)}
        for place, _, keys, values, _ in self._saved["changes"]:
            if place in places and keys:
                yield from (value for key, value in zip(keys, values, strict=True) if type(key) is str and key in names)

    def _old(self, path: Path) -> Any:
        node = self._baseline.resolve(path)
        if node is None or (thing := node.get()) is None:
            raise _Missing
        return thing

    def _holder(self, path: Path, part: str) -> Contents | None:
        node = self._baseline.resolve(path)
        if holder := node and node.holders.get(part):
            self._baseline.keep_an_eye_on(holder)
        return holder or None

    def _update(self, path: Path, part: str, saved: Mapping[Any, Any], removed: list[Any]) -> None:
        thing = self._old_with(path, part)
        values = self._values_at(path, part, saved, kinds.contents(thing, part), self._holder(path, part))
        kinds.update(thing, part, values, removed)

    def _replace(self, path: Path, part: str, keys: list[Any] | None, values: list[Any]) -> None:
        thing = self._old_with(path, part)
        kinds.replace(thing, part, contents := self._contents(keys, values, kinds.contents(thing, part)))
        if holder := self._holder(path, part):
            holder.always.update(contents)

    def _old_with(self, path: Path, part: str) -> Any:
        thing = self._old(path)
        if kinds.kind_of(thing) is not Kind.OPEN or part not in kinds.container_kinds(type(thing)):
            raise _Missing
        if not kinds.can_change(type(thing), part):
            raise _Missing
        if watch := self._baseline.watches.all.get(id(thing)):
            watch.has_changed = True
        return thing

    def _fill_old(self, path: Path, node: tuple[Any, ...]) -> None:
        if node[0] == "left":
            raise _Missing(is_loss=node[1] is not None)
        thing = self._old(path)
        if node[0] == "iterator":
            self.old_iterators.append((thing, node[2]))
            return
        if node[0] == "file":
            self.files.append((path, thing, int(node[-1])))
            return
        if node[0] == "table":
            self._fill_old_table(path, thing, self._table(node))
            return
        if watch := self._baseline.watches.all.get(id(thing)):
            watch.has_changed = True
        if node[0] == "order":
            order = self._saved["tensors"][node[1]].tolist()
            if not isinstance(watch, LongWatch) or len(order) != len(watch.first):
                raise _Missing
            thing[:] = map(watch.first.__getitem__, order)
        elif self._data(node, thing, in_place=True) is not thing:
            raise _Missing

    def _fill_old_table(self, path: Path, table: Any, saved: Any) -> None:
        if type(table) is not type(saved):
            raise _Missing
        tables.fill_table(table, saved)
        if holder := self._holder(path, kinds.ATTRIBUTES):
            holder.always.add(tables.STORAGE)

    # --- values --------------------------------------------------------------------------------------------

    def _value(self, saved: Any, present: Any) -> Any:
        if type(saved) in SCALARS:
            return saved
        word, *details = saved
        if word == "old":
            return self._old(*details)
        if word == "atom":
            return _member(*details[1]) if details[0] == "enum" else ATOMS[details[0]][2](details[1])
        if word == "left":
            return _kept(present, is_loss=details[0] is not None)
        if (number := details[0]) in self._made:
            return self._made[number]
        node = self._saved["nodes"][number]
        if node[0] == "left":
            return _kept(present, is_loss=node[1] is not None)
        if node[0] == "iterator":
            if self._iterators.get(number, MISSING) is MISSING:
                self._iterators[number] = present
            return _kept(present, is_loss=False)
        if id(present) in self._filled or self._baseline.node_of(present):
            present = MISSING
        self._filled.add(id(present))
        if node[0] in ("file", "memmap"):
            made = self._input(node, present)
        elif node[0] == "table":
            made = self._table(node)
        elif node[0] == "no_grad":
            made = torch.no_grad()(self._value(node[1], functions.inside_no_grad(present) or MISSING))
        elif node[0] == "subclass":
            made = torch.Tensor.as_subclass(self._value(node[1], MISSING), self._class_named(*node[2]))
            vars(made).update(self._value(node[3], MISSING))
        else:
            made = self._object(number, present) if node[0] == "object" else self._data(node, present, in_place=False)
        self._made[number] = made
        return made

    def _table(self, node: tuple[Any, ...]) -> Any:
        if (table := tables.made_table(self._value(node[1], MISSING))) is None:
            raise _Missing
        return table

    def _input(self, node: tuple[Any, ...], present: Any) -> Any:
        try:
            if node[0] == "memmap":
                return input_files.reopened_memmap(present, node)
            file = input_files.reopened_file(present, *node[1:-1])
        except OSError:
            self.missing_files.append(node[1])
            raise _Missing from None
        self.files.append((self._path, file, int(node[-1])))
        return file

    def _contents(self, keys: list[Any] | None, values: list[Any], present: Mapping[Any, Any]) -> dict[Any, Any]:
        found = range(len(values)) if keys is None else [self._value(key, MISSING) for key in keys]
        return {key: self._value(value, present.get(key, MISSING)) for key, value in zip(found, values, strict=True)}

    def _object(self, number: int, present: Any) -> Any:
        _, name, parts, detail = self._saved["nodes"][number]
        is_there = present is not MISSING and class_name(present) == tuple(name) and kinds.kind_of(present) is Kind.OPEN
        if not is_there and (made := self._callable(tuple(name), parts, detail)) is not None:
            return made
        kind = type(present) if is_there else self._class_named(*name)
        if issubclass(kind, tuple | frozenset):
            before = kinds.contents(present, SEQUENCE) if is_there else {}
            items = self._contents(None, parts[SEQUENCE][1], before)
            if is_there and list(map(id, items.values())) == list(map(id, before.values())):
                return present
            try:
                return (tuple if issubclass(kind, tuple) else frozenset).__new__(kind, items.values())  # type: ignore[type-var]
            except TypeError:  # a class in C, as that of the result of torch.max
                return tuple(items.values())
        thing = self._made[number] = present if is_there else self._empty(kind, detail)
        try:
            for part in parts.keys() & kinds.container_kinds(kind):
                self._fill(thing, part, *parts[part])
            names = () if is_there else parts.get(kinds.ATTRIBUTES, ((),))[0]
            if lacking := [name for name in names if name not in kinds.attributes_of(thing)]:
                self._incomplete[number] = kind, lacking
                if kind in self._helpers:
                    raise _Missing
        except _Missing:
            del self._made[number]
            raise
        if not is_there and issubclass(kind, torch.optim.Optimizer):
            enable_step_hooks(thing)
            if "step" in parts[kinds.ATTRIBUTES][0]:
                mark_as_scheduled(thing)
        return thing

    def _callable(self, name: tuple[str, ...], parts: Mapping[str, Any], detail: Any) -> Any:
        """Makes a function, a method or a ``partial``. Returns None for other objects, and if that is not possible."""
        keys, values = parts.get(kinds.SLOTS, ((), ()))
        if not (name in (_METHOD, _PARTIAL) or (detail and "__closure__" in keys)):
            return None
        if (slots := self._try(None, self._contents, keys, values, {})) is MISSING:
            return None
        if name == _METHOD:
            is_allowed = functions.is_restorable(slots["__func__"])
            return MethodType(slots["__func__"], slots["__self__"]) if is_allowed else None
        if name == _PARTIAL:
            is_allowed = functions.is_restorable(slots["func"])
            return functools.partial(slots["func"], *slots["args"], **slots["keywords"]) if is_allowed else None
        is_complete = all(kinds.contents(cell, kinds.SLOTS) for cell in slots["__closure__"] or ())
        return functions.restored(detail, slots) if is_complete else None

    def _fill(self, thing: Any, part: str, keys: list[Any] | None, values: list[Any]) -> None:
        present = kinds.contents(thing, part)
        if part in (ITEMS, SEQUENCE):
            kinds.replace(thing, part, self._contents(keys, values, present))
            return
        assert keys is not None
        for key, value in zip(keys, values, strict=True):
            try:
                kinds.update(thing, part, {key: self._value(value, present.get(key, MISSING))})
            except _Missing as missing:
                if missing.is_loss:
                    self.lost.append(self._path)

    def _class_named(self, module: str, name: str) -> type:
        if (module, name) == class_name(CellType()):
            return CellType
        kind = kinds.find_loaded(module, name)
        if kind is None:
            known = (thing if isinstance(thing, type) else type(thing) for _, thing in self._baseline.things(object))
            kind = next((each for each in known if (each.__module__, each.__qualname__) == (module, name)), None)
        if not isinstance(kind, type):
            # A function that the loop has made, such as a key for sorting, is seldom needed again.
            raise _Missing(is_loss=not name.endswith("<lambda>") and module != "builtins")
        is_data = issubclass(kind, kinds.CONTAINERS + kinds.NAMESPACES) or dataclasses.is_dataclass(kind)
        is_data |= module.startswith("torch.distributions.")
        if not (is_data or is_users_class(kind) or issubclass(kind, kinds.TRAINING_CLASSES) or self._has_one(kind)):
            if not self._is_helper(kind):
                raise _Missing(is_loss=kind not in kinds.LEADING_ON)
            self._helpers.add(kind)
        return kind

    def _is_helper(self, kind: type) -> bool:
        """Whether ``kind`` is a plain library class from the same module as a baseline object.

        An example is the writer that a logger creates lazily.
        """
        is_plain = kinds.container_kinds(kind) == (kinds.ATTRIBUTES,) and not hasattr(kind, "__del__")
        alike = (thing for _, thing in self._baseline.things(object) if type(thing).__module__ == kind.__module__)
        is_of_library = is_plain and kind.__module__.partition(".")[0] not in sys.stdlib_module_names
        return is_of_library and any(kinds.kind_of(thing) is Kind.OPEN for thing in alike)

    def _has_one(self, kind: type) -> bool:
        found = (thing for _, thing in self._baseline.things(kind) if type(thing) is kind)
        return kind not in kinds.LEADING_ON and any(kinds.kind_of(thing) is Kind.OPEN for thing in found)

    def _empty(self, kind: type, detail: Any) -> Any:
        """Creates an empty instance of ``kind`` without running any of the class's own code."""
        plain: Any = next(base for base in (*_CONSTRUCTED, object) if issubclass(kind, base))
        try:
            thing = plain.__new__(kind)
        except TypeError:  # a class in C that needs arguments
            raise _Missing from None
        if plain is deque:
            deque.__init__(thing, (), detail)
        elif plain is defaultdict:
            factory = FACTORIES[detail] if isinstance(detail, str) else self._try(None, self._value, detail, MISSING)
            defaultdict.__init__(thing, None if factory is MISSING else factory)
        if isinstance(thing, nn.Module):
            vars(thing).update(vars(nn.Module()))
        elif isinstance(thing, torch.utils.data.DataLoader):
            # Snapshots leave out the loader's persistent workers.
            vars(thing)[PRIVATE_ITERATOR] = None
        return thing

    def _data(self, node: tuple[Any, ...], present: Any, *, in_place: bool) -> Any:
        word, *details = node
        if word == "alias":
            return self._old(*details).detach()
        if word == "tensor":
            return self._tensor(present, *details, in_place=in_place)
        if word == "generator":
            name, state, place = details
            if present is MISSING or class_name(present) != tuple(name):
                present = _kept(GENERATORS[name[0]](state, place) if name[0] in GENERATORS else MISSING, is_loss=True)
            set_state(present, state)
            return present
        number, kind, dtype, shape = details
        values = self._saved["tensors"][number].cpu().numpy().view(dtype).reshape(shape)
        if kind == "bytearray" or len(kind) == 1:
            made: Any = bytearray(values) if kind == "bytearray" else array.array(kind, values.tobytes())
            if type(present) is not type(made):
                return made
            present[:] = made
            return present
        if not isinstance(present, np.ndarray) or (present.shape, present.dtype) != (values.shape, values.dtype):
            return values.copy()
        if in_place and present.flags.writeable:
            present[...] = values
        return present if in_place or np.array_equal(present, values) else values.copy()

    def _tensor(self, present: Any, *details: Any, in_place: bool) -> Any:
        number, kind, place, is_trained, gradient, strides, sharded_as = details
        values, is_tensor = self._saved["tensors"][number], isinstance(present, torch.Tensor)
        if is_tensor and not has_memory(present):
            return present
        is_weight = is_tensor and (isinstance(present, nn.Parameter) or (present.is_leaf and present.requires_grad))
        if can_take(present, values) and (in_place or is_weight):
            local(present).copy_(values)
        elif (
            in_place
            and is_tensor
            and not is_sharded(present)
            and present.is_floating_point() == values.is_floating_point()
        ):
            # The script has resized it.
            present.data = values.to(present.device, copy=True)
        elif not (can_take(present, values) and torch.equal(local(present), values.to(local(present).device))):
            made = torch.empty(values.shape, dtype=values.dtype, device=gpu.device_at(place))
            if strides:
                # The layout decides the order in which kernels add, and so the last bits.
                order = sorted(range(made.dim()), key=lambda dimension: -strides[dimension])
                made = made.permute(order).contiguous().permute([order.index(at) for at in range(made.dim())])
            made.copy_(values)
            if sharded_as is not None:
                like = self._old(sharded_as) if sharded_as else _kept(present, is_loss=True)
                made = from_builtin(made, like) if can_take(like, made) else _kept(MISSING, is_loss=True)
            present = nn.Parameter(made, requires_grad=False) if kind == "parameter" else made
        if present.is_leaf and (is_trained or isinstance(present, nn.Parameter)):
            present.requires_grad_(is_trained)
            found = self._try(None, self._value, gradient, MISSING if present.grad is None else present.grad)
            present.grad = None if found is MISSING else found
        return present


_CONSTRUCTED = (OrderedDict, defaultdict, deque, dict, list, set, SimpleNamespace, CellType)
_METHOD, _PARTIAL = ("builtins", "method"), ("functools", "partial")


def _kept(present: Any, *, is_loss: bool) -> Any:
    if present is MISSING:
        raise _Missing(is_loss=is_loss)
    return present


def _is_placeholder(value: Any) -> bool:
    """Whether the setup's value of an attribute can stand for "not created yet"."""
    return value is MISSING or type(value) in SCALARS or (type(value) in kinds.CONTAINERS and not value)


def _member(module: str, kind: str, name: str) -> Any:
    found = kinds.find_loaded(module, kind)
    return _kept(found.__members__.get(name, MISSING) if isinstance(found, enum.EnumType) else MISSING, is_loss=True)
