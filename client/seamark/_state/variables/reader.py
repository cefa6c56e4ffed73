"""Applies the changes that a `VariableWriter` recorded, possibly in another process, to a baseline's objects.

The changes may come from a file, so they can't call arbitrary functions: objects are created only from classes that the
script has imported, and without running their constructors. ``functions`` defines which functions may be named.

An object that the script has already recreated is updated in place, so that it keeps unsaved state such as hooks. A
tensor is overwritten only if it is in the baseline or is trainable, because a batch may be a view of the dataset.

What the script creates together at its first use is restored whole, or left as the setup made it. Then the script
creates it again. Trainable weights are restored in any case.
"""

from __future__ import annotations

import contextlib
import enum
import functools
import weakref
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Container, Iterator, Mapping
from types import CellType, MethodType, SimpleNamespace
from typing import Any

import numpy as np
import torch
from numpy.lib.format import descr_to_dtype
from torch import nn

from seamark._state.in_place import can_take
from seamark._state.skeletons import read_skeleton
from seamark._state.state_dicts import from_builtin
from seamark._state.subclasses import load_parts, with_wrappers
from seamark._state.variables import arrays, first_use, functions, input_files, kinds, tables
from seamark._state.variables.baseline import MISSING, Baseline, Contents, Path, shown
from seamark._state.variables.classes import AllowedClasses
from seamark._state.variables.kinds import ATOMS, ITEMS, SCALARS, SEQUENCE, Kind, class_name
from seamark._state.variables.losses import Loss, Missing
from seamark._state.variables.nodes import column_in, has_weights, reachable
from seamark._state.variables.unpacking import ItemUnpacker, Presents, nothing
from seamark._state.variables.watches import LongWatch
from seamark._state.variables.writer import FACTORIES
from seamark._torch.data_loader import PRIVATE_ITERATOR
from seamark._torch.hooks import enable_step_hooks, mark_as_scheduled
from seamark._torch.modules import STRUCTURE
from seamark._torch.tensors import has_memory, is_sharded, parts_of, unsharded


class VariableReader:
    """Applies saved variable changes in a single pass.

    Args:
        baseline: this process's baseline.
        saved: as ``VariableWriter.result`` returns it. None of its tensors is kept.
        ready: objects that are already restored, keyed by node number: iterators and parts of optimizer state.

    Attributes:
        lost: the variables and attributes that could not be given their values, and what that means.
        left_as_made: those that are left as the setup made them, because they belong to a value that is missing.
        files: the path, object and saved position of each input file.
        unplaced_files: the path and object of each input file without a position, and the bytes that it had read.
        missing_files: the names of the input files and memmaps that are gone, or too short for their positions.
        old_iterators: the baseline's iterators that have a saved position, each with that position.
    """

    def __init__(self, baseline: Baseline, saved: Mapping[str, Any], ready: Mapping[int, Any]) -> None:
        self._baseline, self._saved = baseline, saved
        self._made: dict[int, Any] = dict(ready)
        self._unpacker = ItemUnpacker(weakref.proxy(self), saved.get("nodes", ()))
        self._filled: set[int] = set()
        """The ids of the objects that must not be filled with another saved value."""
        for path in {node[1] for node in saved.get("nodes", ()) if node[0] == "setup"}:
            with contextlib.suppress(Missing):
                self._filled.update(map(id, self.first_items(path, 0)))
        self._classes = AllowedClasses(baseline)
        self._iterators: dict[int, Any] = {}
        self._incomplete: dict[int, tuple[type, list[str]]] = {}
        """By node number, the class of each new object that lacks attributes, and their names."""
        self._path: Path = ()
        self.files: list[tuple[Path, Any, int]] = []
        self.unplaced_files: list[tuple[Path, Any, int]] = []
        self.missing_files: list[str] = []
        self.lost: dict[Path, Loss] = {}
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
            if (reader := self._baseline.node_of(file)) and position:
                input_files.read_header(reader.parent and reader.parent.get())
            if not input_files.seek(file, position):
                self.missing_files.append(shown(path))

    def _try(self, path: Path | None, action: Callable[..., Any], *arguments: Any) -> Any:
        self._path = path or self._path
        try:
            return action(*arguments)
        except Missing as missing:
            if path:
                self._note_loss(path, missing.loss)
            return MISSING

    def _note_loss(self, path: Path, loss: Loss) -> None:
        if loss:
            self.lost[path] = max(loss, self.lost.get(path, loss))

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
            if found[key] is MISSING:
                self._weigh_loss((*path, part, key), holder.first_value(key) if holder else MISSING)
        if holder and part in (kinds.ATTRIBUTES, kinds.SLOTS):
            for key in self._left_as_made(holder, saved, found):
                self.left_as_made.append((*path, part, key))
                found[key] = MISSING
                self._excuse((*path, part, key))
        return {key: value for key, value in found.items() if value is not MISSING}

    def _weigh_loss(self, path: Path, first: Any) -> None:
        """Judges a lost variable or attribute by the value ``first`` that it has from the setup."""
        if callable(first):
            # The script would go on with the function that the loop has replaced.
            self._note_loss(path, Loss.DATA)
        elif first is MISSING and len(path) == 3:
            # The script can't use this variable before it has set it again.
            self._excuse(path)

    def _excuse(self, path: Path) -> None:
        if path in self.lost:
            self.lost[path] = Loss.UNCLEAR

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
            raise Missing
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
        try:
            found_keys, found = self._contents(keys, values, thing, part)
        except Missing as missing:
            raise Missing(missing.loss.in_collection()) from None
        kinds.replace(thing, found_keys, found)
        if holder := self._holder(path, part):
            holder.always.update(range(len(found)) if found_keys is None else found_keys)

    def _old_with(self, path: Path, part: str) -> Any:
        thing = self._old(path)
        if kinds.kind_of(thing) is not Kind.OPEN or part not in kinds.container_kinds(type(thing)):
            raise Missing
        if not kinds.can_change(type(thing), part):
            raise Missing
        self._baseline.watches.note_change(id(thing))
        return thing

    def _fill_old(self, path: Path, node: tuple[Any, ...]) -> None:
        if node[0] == "left":
            raise Missing(Loss.of_left(*node[1:]).in_collection())
        thing = self._old(path)
        if node[0] == "iterator":
            self.old_iterators.append((thing, node[2]))
            return
        if node[0] == "file":
            self.files.append((path, thing, int(node[-1])))
            return
        if node[0] == "read":
            self.unplaced_files.append((path, thing, node[1]))
            return
        if node[0] == "table":
            self._fill_old_table(path, thing, self._table(node))
            return
        self._baseline.watches.note_change(id(thing))
        if node[0] == "order":
            order = self._saved["tensors"][node[1]].tolist()
            if len(first := self.first_items(path, 0)) != len(order):
                raise Missing
            thing[:] = map(first.__getitem__, order)
        elif node[0] == "members":
            self._fill_members(thing, *node[1:])
        elif self._data(node, thing, in_place=True) is not thing:
            raise Missing

    def _fill_members(self, thing: Any, part: str, saved: list[Any]) -> None:
        """Restores the members of an immutable object, which works only for those that can be filled in place."""
        members = list(kinds.members(thing, part)) if part in kinds.container_kinds(type(thing)) else []
        if len(members) != len(saved):
            raise Missing
        for value, member in zip(saved, members, strict=True):
            if type(value) is tuple and value[0] == "new":
                node = self._saved["nodes"][value[1]]
                is_data = node[0] in ("tensor", "wrapper", "array", "objects")
                if (self._data(node, member, in_place=True) if is_data else self._value(value, member)) is not member:
                    raise Missing(Loss.DATA)

    def _fill_old_table(self, path: Path, table: Any, saved: Any) -> None:
        if type(table) is not type(saved):
            raise Missing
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
        if word == "weak":
            return weakref.ref(self._old(*details))
        if word == "atom":
            return _atom(*details)
        if word == "left":
            return self._instead_of_left(present, Loss.of_left(*details))
        if (number := details[0]) in self._made:
            return self._made[number]
        node = self._saved["nodes"][number]
        if node[0] == "left":
            return self._instead_of_left(present, Loss.of_left(*node[1:]))
        if node[0] == "member":
            return self._unpacker.member(*node[1:])
        if node[0] == "iterator":
            if self._iterators.get(number, MISSING) is MISSING:
                self._iterators[number] = present
            return _kept(present, Loss.NONE)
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
            made = torch.Tensor.as_subclass(self._value(node[1], MISSING), self.class_named(*node[2]))
            vars(made).update(self._value(node[3], MISSING))
        else:
            made = self._object(number, present) if node[0] == "object" else self._data(node, present, in_place=False)
        self._made[number] = made
        return made

    def _instead_of_left(self, present: Any, loss: Loss) -> Any:
        """Returns ``present`` if code that has run again may have made it, for a value that was not saved."""
        is_from_setup = type(present) in SCALARS or self._baseline.node_of(present)
        return _kept(MISSING if loss and is_from_setup else present, loss)

    def _table(self, node: tuple[Any, ...]) -> Any:
        if (table := tables.made_table(self._value(node[1], MISSING))) is None:
            raise Missing
        return table

    def _input(self, node: tuple[Any, ...], present: Any) -> Any:
        try:
            if node[0] == "memmap":
                return input_files.reopened_memmap(present, node)
            file = input_files.reopened_file(present, *node[1:-1])
        except OSError:
            self.missing_files.append(node[1])
            raise Missing from None
        self.files.append((self._path, file, int(node[-1])))
        return file

    def _contents(
        self, keys: list[Any] | None, values: list[Any], present: Any, part: str
    ) -> tuple[list[Any] | None, list[Any]]:
        """Returns the keys and the values of one part of an object. ``present`` is this process's, or ``MISSING``."""
        found_keys = None if keys is None else self._series(keys, nothing)
        before = functools.cache(lambda: kinds.contents(present, part))

        def present_at(index: int) -> Any:
            return before().get(index if found_keys is None else found_keys[index], MISSING)

        return found_keys, self._series(values, nothing if present is MISSING else present_at)

    def _series(self, saved: list[Any], presents: Presents) -> list[Any]:
        if (column := column_in(self._saved["nodes"], saved)) is None:
            return self.values(saved, presents)
        try:
            return self._unpacker.column(column, presents)
        except Missing as missing:
            raise Missing(max(missing.loss.in_collection(), Loss.UNCLEAR)) from None

    def values(self, saved: list[Any], presents: Presents, *, are_attributes: bool = False) -> list[Any]:
        """Restores the members of a container, which is lost with any of them. Attributes are lost one by one."""
        found = []
        losses = []
        for index, value in enumerate(saved):
            try:
                found.append(value if type(value) in SCALARS else self._value(value, presents(index)))
            except Missing as missing:
                found.append(MISSING)
                losses.append(missing.loss)
        if losses and are_attributes:
            self._note_loss(self._path, max(losses))
        elif losses:
            has_others = any(each is not MISSING and not self._baseline.node_of(each) for each in found)
            raise Missing(max(*losses, Loss.UNCLEAR if has_others else Loss.NONE))
        return found

    def data(self, saved: Any) -> Any:
        """Restores a tensor or an array that only one value refers to."""
        return self._data(self._saved["nodes"][saved[1]], MISSING, in_place=False)

    def first_items(self, path: Path, count: int) -> list[Any]:
        """Returns the items that a long container of the baseline had at first, which must be ``count`` or more."""
        watch = self._baseline.watches.all.get(id(self._old(path)))
        if not isinstance(watch, LongWatch) or len(watch.first) < count:
            raise Missing
        return watch.first

    def _object(self, number: int, present: Any) -> Any:
        _, name, parts, detail = self._saved["nodes"][number]
        if record := _RECORDS.get(tuple(name)):
            return kinds.made_record(record, self.values(parts[kinds.SLOTS][1], nothing))
        is_there = present is not MISSING and class_name(present) == tuple(name) and kinds.kind_of(present) is Kind.OPEN
        if not is_there and (made := self._callable(tuple(name), parts, detail)) is not None:
            return made
        kind = type(present) if is_there else self.class_named(*name)
        if issubclass(kind, kinds.IMMUTABLE_CONTAINERS):
            part = ITEMS if ITEMS in parts else SEQUENCE
            saved_keys, saved_values = parts[part]
            keys, values = self._contents(saved_keys, saved_values, present if is_there else MISSING, part)
            has_values = is_there and list(map(id, values)) == list(map(id, kinds.members(present, part)))
            if has_values and (keys is None or keys == kinds.keys_of(present)):
                return present
            return kinds.made_immutable(kind, keys, values)
        thing = self._made[number] = present if is_there else self.empty(kind, detail)
        try:
            for part in parts.keys() & kinds.container_kinds(kind):
                self._fill(thing, part, *parts[part])
            names = () if is_there else parts.get(kinds.ATTRIBUTES, ((),))[0]
            if lacking := [name for name in names if name not in kinds.attributes_of(thing)]:
                self._incomplete[number] = kind, lacking
                if kind in self._classes.helpers:
                    raise Missing(Loss.OPAQUE)
        except Missing:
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
        if (found := self._try(None, self.values, values, nothing)) is MISSING:
            return None
        slots = dict(zip(keys, found, strict=True))
        if name == _METHOD:
            is_allowed = functions.is_restorable(slots["__func__"])
            return MethodType(slots["__func__"], slots["__self__"]) if is_allowed else None
        if name == _PARTIAL:
            is_allowed = functions.is_restorable(slots["func"])
            return functools.partial(slots["func"], *slots["args"], **slots["keywords"]) if is_allowed else None
        is_complete = all(kinds.contents(cell, kinds.SLOTS) for cell in slots["__closure__"] or ())
        return functions.restored(detail, slots) if is_complete else None

    def _fill(self, thing: Any, part: str, keys: list[Any] | None, values: list[Any]) -> None:
        if part in (ITEMS, SEQUENCE):
            kinds.replace(thing, *self._contents(keys, values, thing, part))
            return
        assert keys is not None
        present = kinds.contents(thing, part)
        for key, value in zip(keys, values, strict=True):
            try:
                kinds.update(thing, part, {key: self._value(value, present.get(key, MISSING))})
            except Missing as missing:
                self._note_loss(self._path, missing.loss)

    def class_named(self, module: str, name: str) -> type:
        """Returns a class whose instances a saved state may create."""
        return self._classes.named(module, name)

    def empty(self, kind: type, detail: Any) -> Any:
        """Creates an empty instance of ``kind`` without running any of the class's own code."""
        plain: Any = next(base for base in (*_CONSTRUCTED, object) if issubclass(kind, base))
        try:
            thing = plain.__new__(kind)
        except TypeError:  # a class in C that needs arguments
            raise Missing(Loss.OPAQUE) from None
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
        if word == "wrapper":
            return self._wrapper(present, *details, in_place=in_place)
        if word == "generator":
            return arrays.restored_generator(present, *details)
        if word == "objects":
            return self._array_of_objects(present if in_place else MISSING, *details)
        number, kind, dtype, shape = details
        values = self._saved["tensors"][number].cpu().numpy().view(descr_to_dtype(dtype)).reshape(shape)
        return arrays.restored_array(present, values, kind, in_place=in_place)

    def _wrapper(self, present: Any, skeleton: bytes, values: list[Any], sharded_as: Any, *, in_place: bool) -> Any:
        parts = map(self.data, values)
        try:
            made = with_wrappers(read_skeleton(skeleton, lambda _: next(parts)))
        except TypeError:
            raise Missing(Loss.OPAQUE) from None
        if in_place and type(unsharded(present)) is type(made) and unsharded(present).shape == made.shape:
            load_parts(present, parts_of(made))
            return present
        if sharded_as is None:
            return made
        like = self._old(sharded_as) if sharded_as else _kept(present)
        return from_builtin(made, like) if is_sharded(like) and unsharded(like).shape == made.shape else _kept(MISSING)

    def _array_of_objects(self, present: Any, shape: tuple[int, ...], column: Any) -> Any:
        is_there = isinstance(present, np.ndarray) and (present.shape, present.dtype.kind) == (tuple(shape), "O")
        found = self._series([column], present.flat.__getitem__ if is_there else nothing)
        made = np.fromiter(found, object, len(found)).reshape(shape)
        if not is_there or not present.flags.writeable:
            return made
        present[...] = made
        return present

    def _tensor(self, present: Any, *details: Any, in_place: bool) -> Any:
        number, kind, place, is_trained, gradient, strides, sharded_as = details
        values = self._saved["tensors"][number]
        if isinstance(present, torch.Tensor) and not has_memory(present):
            return present
        if not arrays.put_into(present, values, in_place=in_place):
            made = arrays.new_tensor(values, place, strides)
            if sharded_as is not None:
                like = self._old(sharded_as) if sharded_as else _kept(present)
                made = from_builtin(made, like) if can_take(like, made) else _kept(MISSING)
            present = nn.Parameter(made, requires_grad=False) if kind == "parameter" else made
        if present.is_leaf and (is_trained or isinstance(present, nn.Parameter)):
            present.requires_grad_(is_trained)
            found = self._try(None, self._value, gradient, MISSING if present.grad is None else present.grad)
            present.grad = None if found is MISSING else found
        return present


_CONSTRUCTED = (OrderedDict, defaultdict, deque, dict, list, set, SimpleNamespace, CellType)
_METHOD, _PARTIAL = ("builtins", "method"), ("functools", "partial")
_RECORDS = {(kind.__module__, kind.__qualname__): kind for kind in kinds.RECORDS}


def _kept(present: Any, loss: Loss = Loss.UNCLEAR) -> Any:
    if present is MISSING:
        raise Missing(loss)
    return present


def _is_placeholder(value: Any) -> bool:
    """Whether the setup's value of an attribute can stand for "not created yet"."""
    return value is MISSING or type(value) in SCALARS or (type(value) in kinds.CONTAINERS and not value)


def _atom(name: str, plain: Any) -> Any:
    if name == "enum":
        kind = kinds.find_loaded(*plain[:2])
        return _kept(kind.__members__.get(plain[2], MISSING) if isinstance(kind, enum.EnumType) else MISSING)
    if name == "function":
        return _kept(functions.mathematical_function(*plain) or MISSING)
    if name == "sentinel":
        found = kinds.find_loaded(*plain)
        return _kept(found if type(found) in kinds.SENTINELS else MISSING)
    return ATOMS[name][2](plain)
