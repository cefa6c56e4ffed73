"""Records the objects reachable from the variables when a loop starts, and detects later changes to them.

Each object has a *path*: a scope name, followed by the part and key of each reference. The same path identifies the
corresponding object in another process's baseline.

The limits of the walk apply neither to models and optimizers, nor to the objects that lead to them. What lies beyond
them has no path. It is watched by its digest, and saved whole once it has changed.
"""

from __future__ import annotations

import functools
import itertools
import sys
import types
import weakref
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any

import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset

from seamark._base.user_code import is_users_class, is_users_function, is_users_module
from seamark._state.megatron import DATA_PARALLEL, is_from
from seamark._state.variables import input_files, kinds
from seamark._state.variables.kinds import ATTRIBUTES, ITEMS, SCALARS, SEQUENCE, SLOTS, Kind
from seamark._state.variables.model_search import MOST_FIELDS, ModelSearch, is_model_part
from seamark._state.variables.scopes import Scopes, Variables
from seamark._state.variables.watches import (
    MOST_SMALL,
    DataWatch,
    DistantWatch,
    LongWatch,
    OpaqueWatch,
    Watches,
    is_small,
    read_digest,
)
from seamark._torch.data_loader import PRIVATE_ITERATOR
from seamark._torch.fsdp1 import internals_of
from seamark._torch.hooks import never_compiled
from seamark._torch.modules import STRUCTURE, SUBMODULES, has_reducer
from seamark._torch.tensors import is_sharded

LONG = 256
"""The items of a longer container are not followed, except for models, input files and up to `MOST_TENSORS`."""
MOST_TENSORS = 4_000
MOST_OBJECTS = 50_000
"""The maximum number of objects that the walk records outside of models and optimizers."""
MOST_IN_LIBRARY = 500
"""The maximum number of objects that the walk records below a library's object."""
DEEPEST = 20
"""The maximum number of references followed from a variable, not counting references to submodules."""
CACHES_OF_CLASSES = frozenset({"__slotnames__", "__annotations__"})
"""The attributes that Python adds to a class at its first use, as when an instance is pickled or copied."""

Path = tuple[Any, ...]
MISSING: Any = object()


class Node:
    """An object of the baseline, or a scope.

    Attributes:
        get: returns the object; None if the script has freed it.
        holders: the object's `Contents`, keyed by part.
        is_data_set: whether the object is a Dataset or is reached through a Dataset.
        is_model_part: whether the object is a layer, a weight, an optimizer or the like.
        room: below an object of a library, a list with the number of objects that may still be opened there.
    """

    __slots__ = ("_path", "_step", "depth", "get", "holders", "is_data_set", "is_model_part", "parent", "room")

    def __init__(self, thing: Any, parent: Node | None, step: Path) -> None:
        self.get: Callable[[], Any] = lambda: thing
        self.parent, self._step = parent, step
        self._path: Path = ()
        self.holders: dict[str, Contents] = {}
        self.room: list[int] | None = parent.room if parent else None
        is_layer = issubclass(type(thing), nn.Module) or step[-1] == SUBMODULES
        self.depth: int = parent.depth + (not is_layer) if parent else 0
        self.is_data_set: bool = issubclass(type(thing), Dataset) or (parent is not None and parent.is_data_set)
        self.is_model_part = is_model_part(thing)

    @property
    def is_of_model(self) -> bool:
        """Whether the object is a part of a model or optimizer, or a direct member of one, such as a dict of layers."""
        return self.is_model_part or (self.parent is not None and self.parent.is_model_part)

    @property
    def path(self) -> Path:
        """A shortest path from a scope to this object."""
        self._path = self._path or (*(self.parent.path if self.parent else ()), *self._step)
        return self._path

    @property
    def place(self) -> Path:
        """Like `path`, but without the keys in containers whose items ``ModelSearch`` takes to be alike."""
        node, keys = self, []
        while node.parent is not None:
            part, key = node._step
            is_alike = part in (ITEMS, SEQUENCE) and len(node.parent.holders[part].first) > MOST_FIELDS
            keys.append(None if is_alike else key)
            node = node.parent
        return (*node.path, *reversed(keys))


class Contents:
    """One part of an object, or the variables of a scope.

    Attributes:
        first: its first contents, with a `Node` in the place of each object that has one.
        ignored: the keys whose values don't count.
        always: the keys that count as changed, because a loaded state had them.
    """

    __slots__ = ("always", "first", "ids", "ignored", "node", "part")

    def __init__(self, node: Node, part: str, first: dict[Any, Any], ignored: Collection[Any] = ()) -> None:
        self.node, self.part, self.first, self.ignored = node, part, first, ignored
        self.always: set[Any] = set()
        self.ids: list[int] = []

    def first_value(self, key: Any) -> Any:
        """Returns the baseline value of ``key``, or `MISSING` if there was none or the script has freed it."""
        value = self.first.get(key, MISSING)
        if type(value) is not Node:
            return value
        return MISSING if (thing := value.get()) is None else thing

    def changed_keys(self, now: Mapping[Any, Any]) -> list[Any]:
        """Returns the keys of ``now`` that were added or whose values have changed since the baseline."""
        return [
            key
            for key, value in now.items()
            if key not in self.ignored and (key in self.always or _differs(self.first_value(key), value))
        ]

    def removed_keys(self, now: Mapping[Any, Any]) -> list[Any]:
        """Returns the keys that were present in the baseline and are missing from ``now``."""
        return [key for key in self.first.keys() - now.keys() if key not in self.ignored]


def _differs(first: Any, now: Any) -> bool:
    if first is now:
        return False
    if type(first) is type(now) and type(now) in SCALARS:
        return bool(first != now)
    # FSDP2 puts whole parameters in the place of the shards for a while.
    return not (
        isinstance(first, nn.Parameter) and isinstance(now, nn.Parameter) and is_sharded(first) != is_sharded(now)
    )


class Baseline:
    """A record of the objects reachable from the script's variables, captured on construction.

    Args:
        scopes: has the variables of the script.
        objects: further roots, by name.
        is_closed: returns whether to skip an object, because it is saved elsewhere or does not belong in a snapshot.
        wrappers: the ids of modules of which only the layers count.

    Attributes:
        nodes: by the ids of the objects.
    """

    def __init__(
        self,
        scopes: Scopes,
        objects: Mapping[str, Any],
        is_closed: Callable[[Any], bool],
        wrappers: Collection[int] = (),
    ) -> None:
        self.scopes, self.objects, self.is_closed, self._wrappers = scopes, dict(objects), is_closed, wrappers
        self.nodes: dict[int, Node] = {}
        # A method of this object would put it into a cycle of references with its watches.
        self._is_elsewhere = functools.partial(_is_elsewhere, self.nodes, is_closed)
        self.roots: dict[str, Contents] = {}
        self.watches = Watches()
        self._by_attributes: dict[int, Node] = {}
        self._waiting: deque[Node] = deque()
        self._unread: list[Node] = []
        """The objects at which the walk has stopped, and which the search for models has not visited yet."""
        self._distant: list[Node] = []
        """The objects in ``_unread`` that are not long containers."""
        self._ways: Collection[int] = ()
        """As ``ModelSearch.ways``, during the walk."""
        self._counted = 0
        self._quiet: list[Contents] = []
        """The containers that have not changed so far. They are all checked in a single comparison."""
        self._suspected: dict[Contents, None] = {}
        """The containers that `busy_holders` has to count as busy from its next call on."""
        self._busy: list[Contents] = []
        self._small = 0
        self._has_freed: list[object] = []
        self._walk()
        self._list_quiet_members()

    def __del__(self) -> None:
        """Breaks the nodes' reference cycles, which would keep the models alive until the next garbage collection."""
        for node in (*self.nodes.values(), *(root.node for root in self.roots.values())):
            node.holders.clear()
        self.nodes.clear()

    def variables(self, *, also_unused: bool = False) -> dict[str, Variables]:
        """Returns the current variables and extra root objects, keyed by scope."""
        return {"objects": dict(self.objects)} | self.scopes.read(also_unused=also_unused)

    def node_of(self, thing: object) -> Node | None:
        """Returns the node of ``thing``, or None if it is not in the baseline."""
        node = self.nodes.get(id(thing))
        return node if node is not None and node.get() is thing else None

    def twin_of(self, thing: object) -> Node | None:
        """Returns the node of an object that shares its ``__dict__`` with ``thing``, as Accelerate's states do."""
        node = self._by_attributes.get(id(attributes := kinds.attributes_of(thing)))
        return (
            node if node and type(node.get()) is type(thing) and kinds.attributes_of(node.get()) is attributes else None
        )

    def things(self, kind: Any) -> Iterator[tuple[Node, Any]]:
        """Yields the node and object of each instance of ``kind``, nearest to the variables first."""
        return ((node, thing) for node in self.nodes.values() if issubclass(type(thing := node.get()), kind))

    def holders(self) -> list[Contents]:
        """The scopes, and the parts of all objects."""
        return [*self.roots.values(), *(holder for node in self.nodes.values() for holder in node.holders.values())]

    def resolve(self, path: Path) -> Node | None:
        """The object at a path; None if this baseline has none there."""
        node: Any = self.roots[path[0]].node if path[0] in self.roots else None
        for part, key in zip(path[1::2], path[2::2], strict=True):
            first = node.holders[part].first if type(node) is Node and part in node.holders else {}
            # A key that is no text or number stands as its index, in a tuple.
            node = next(itertools.islice(first.values(), key[0], None), None) if type(key) is tuple else first.get(key)
        return node if type(node) is Node else None

    # --- the walk ------------------------------------------------------------------------------------------

    def _walk(self) -> None:
        self._follow_variables()
        # This comes last, so that it changes no path. Stored states have these as the names of models.
        self._find_further_models()
        self._watch_distant_objects()

    def _watch_distant_objects(self) -> None:
        own: dict[int, Any] = {}
        of_libraries: dict[int, Any] = {}
        for node in self._distant:
            if id(node.get()) not in self.watches.all and not node.holders:
                (own if node.room is None else of_libraries)[id(node.get())] = node.get()
        if own:
            self.watches.distant.append(DistantWatch(own, self._is_elsewhere))
        if of_libraries:
            # A library's internal tensors are often views of the weights or the gradients.
            is_elsewhere = self._is_elsewhere
            watch = DistantWatch(of_libraries, lambda thing: isinstance(thing, torch.Tensor) or is_elsewhere(thing))
            self.watches.distant.append(watch)

    def _follow_variables(self) -> None:
        # Each function that is found may use further global variables.
        while self._add_roots(self._with_running_code()):
            self._follow()
        # A script may never name its model again, after it has given it to a pipeline's stage.
        unused = self.variables(also_unused=True).items()
        self._add_roots({scope: dict(filter(self._is_trained_model, found.items())) for scope, found in unused})
        self._follow()

    def _find_further_models(self) -> None:
        """Continues the walk beyond its limits, along the references that lead to a model or an optimizer."""
        search = ModelSearch(self.node_of, self.is_closed, self._note_code_of)
        self._ways = search.ways
        while self._unread:
            unread, self._unread = self._unread, []
            for node in unread:
                search.look_below(node.get(), node.place, is_in_library=node.room is not None)
            for node in unread:
                if id(node.get()) in self._ways:
                    self._open(node, node.get())
            self._follow()
            self._follow_variables()
        self._ways = ()

    def _with_running_code(self) -> dict[str, Variables]:
        self.scopes.note_running_code()
        return self.variables()

    def _is_trained_model(self, variable: tuple[str, Any]) -> bool:
        return issubclass(type(variable[1]), nn.Module) and any(map(self.node_of, variable[1].parameters()))

    def _add_roots(self, scopes: Mapping[str, Variables]) -> bool:
        has_new = False
        for scope, variables in scopes.items():
            if scope not in self.roots:
                node = Node(None, None, (scope,))
                self.roots[scope] = node.holders[ATTRIBUTES] = Contents(node, ATTRIBUTES, {})
            root = self.roots[scope]
            for name in [name for name in variables if name not in root.first]:
                root.first[name], has_new = self._reach(variables[name], root.node, (ATTRIBUTES, name)), True
        return has_new

    def _reach(self, thing: Any, parent: Node, step: Path) -> Any:
        """Returns the entry for ``thing`` in ``Contents.first``: a scalar itself, otherwise a new or known node."""
        if type(thing) in SCALARS:
            return thing
        if (node := self.node_of(thing)) is None:
            node = self.nodes[id(thing)] = Node(thing, parent, step)
            self._waiting.append(node)
        return node

    def _follow(self) -> None:
        while self._waiting:
            node = self._waiting.popleft()
            thing = node.get()
            if type(thing) is types.ModuleType and is_users_module(thing):
                self.scopes.note_module(vars(thing))
            if str(type(thing).__module__).startswith("seamark.") and type(thing).__weakrefoffset__:
                # The result of track() has this baseline.
                node.get = weakref.ref(thing)
            kind = None if self.is_closed(thing) else kinds.kind_of(thing)
            if kind is Kind.ITERATOR and type(thing).__weakrefoffset__:
                # One that the script has dropped needs no position, and its workers have to end.
                node.get = weakref.ref(thing, self._has_freed.append)
            if kind is Kind.DATA:
                self._watch_data(node, thing)
            elif kind is Kind.OPEN:
                self._open_within_limits(node, thing)
            elif kind is Kind.ITERATOR:
                self._reach_file_of(node, thing)
            elif kind and not _is_weight_or_buffer(node) and kinds.sign_of_opaque(thing) is not None:
                self.watches.all[id(thing)] = OpaqueWatch(thing)

    def _open_within_limits(self, node: Node, thing: Any) -> None:
        has_room = _has_room(node, type(thing))
        if node.is_of_model or id(thing) in self._ways:
            self._open(node, thing)
        elif has_room and node.depth <= DEEPEST and self._counted <= MOST_OBJECTS:
            before = len(self.nodes)
            self._open(node, thing)
            self._counted += len(self.nodes) - before
        else:
            self._unread.append(node)
            self._distant.append(node)

    def _reach_file_of(self, node: Node, iterator: Any) -> None:
        """Gives the file of a CSV reader a path, so that its position stands for the reader's."""
        # That number can't be set, so a script that uses it needs a reader that has read the same rows.
        if (file := input_files.file_of_reader(iterator)) is not None and not self.scopes.is_mentioned("line_num"):
            node.holders[SLOTS] = Contents(node, SLOTS, {"file": self._reach(file, node, (SLOTS, "file"))})

    def _watch_data(self, node: Node, thing: Any) -> None:
        # A tensor with a weak reference can't be swapped, which torch does with those of models.
        is_of_model = _is_weight_or_buffer(node)
        is_compared = not isinstance(thing, nn.Parameter) and self._small < MOST_SMALL and is_small(thing)
        self._small += is_compared
        when_freed = None if is_of_model else self._has_freed.append
        watch = DataWatch(thing, is_compared=is_compared, when_freed=when_freed, is_skipped=self._is_elsewhere)
        self.watches.all[id(thing)], node.get = watch, watch.get

    def _open(self, node: Node, thing: Any) -> None:
        """Records the parts of ``thing`` that are not recorded yet, and reaches their members."""
        for part in kinds.container_kinds(type(thing)):
            if part in node.holders:
                continue
            if part in (ITEMS, SEQUENCE) and _is_long(kinds.members(thing, part), node):
                self._open_long(node, thing, part)
            else:
                self._open_short(node, thing, part)
        if not issubclass(type(thing), type) and (attributes := kinds.attributes_of(thing)):
            self._by_attributes.setdefault(id(attributes), node)
        self._note_code_of(thing)

    def _open_short(self, node: Node, thing: Any, part: str) -> None:
        first, ignored = kinds.contents(thing, part), self.ignored_keys(thing) if part == ATTRIBUTES else ()
        node.holders[part] = holder = Contents(node, part, first, ignored)
        holder.ids = list(map(id, first.values()))
        for index, (key, value) in enumerate(first.items()):
            if key not in ignored and type(value) not in SCALARS:
                first[key] = self._reach(value, node, _step(part, key, index))
        if kinds.can_change(type(thing), part):
            (self._quiet if kinds.is_followed(thing, part) else self._busy).append(holder)

    def _open_long(self, node: Node, thing: Any, part: str) -> None:
        self.watches.all[id(thing)] = LongWatch(thing, part, self._is_elsewhere)
        if id(thing) not in self._ways:
            self._unread.append(node)
            return
        # The watch finds the changes. These contents only give a path to the items that lead to models.
        first = kinds.contents(thing, part)
        node.holders[part] = Contents(node, part, first)
        for index, (key, value) in enumerate(first.items()):
            if id(value) in self._ways:
                first[key] = self._reach(value, node, _step(part, key, index))

    def _note_code_of(self, thing: Any) -> None:
        """Notes the script's functions and classes that ``thing`` stands for, whose code may use global variables."""
        if is_users_function(thing):
            self.scopes.note_code(thing.__code__, thing.__globals__)
        if type(thing) not in kinds.CONTAINERS and not issubclass(type(thing), type):
            self._reach_classes(type(thing))

    def _reach_classes(self, kind: type) -> None:
        """Adds ``kind`` and its bases as roots if they are user classes.

        Their attributes may hold state, and their methods may use global variables.
        """
        for base in kind.__mro__ if id(kind) not in self.nodes else ():
            if is_users_class(base):
                self._add_roots({"classes": {f"{base.__module__}.{base.__qualname__}": base}})

    def ignored_keys(self, thing: Any) -> Collection[str]:
        """Returns the attributes of ``thing`` that are torch or Python internals, and are not tracked."""
        kind, names = type(thing), kinds.attributes_of(thing)
        if issubclass(kind, type):
            special = {name for name in names if type(names[name]) is not types.FunctionType and _is_special(name)}
            return special | CACHES_OF_CLASSES
        if issubclass(kind, nn.Module):
            has_buckets = ("reducer" in names and has_reducer(thing)) or is_from(thing, DATA_PARALLEL)
            if id(thing) in self._wrappers or has_buckets:
                return _AllBut(STRUCTURE)
            return internals_of(thing)
        return (PRIVATE_ITERATOR,) if issubclass(kind, DataLoader) else ()

    # --- the changes ---------------------------------------------------------------------------------------

    def read_first_digests(self) -> None:
        """Records the contents of arrays, long containers and CPU tensors, so that even an early write is noticed."""
        for number, watch in self.watches.all.items():
            thing = watch.get()
            if not (isinstance(thing, torch.Tensor) and (not thing.is_cpu or _is_weight_or_buffer(self.nodes[number]))):
                read_digest(watch)

    def leave_out(self, ids: Collection[int]) -> None:
        """Stops tracking changes in the objects with these ids."""
        self.watches.drop(ids)
        self._quiet, self._busy = (
            [h for h in found if id(h.node.get()) not in ids] for found in (self._quiet, self._busy)
        )
        self._list_quiet_members()

    def leave_out_contents(self, things: Iterable[Any]) -> None:
        """Stops tracking changes in ``things`` and in all objects that were reached through them."""
        inside = set(filter(None, map(self.node_of, things)))
        for node in self.nodes.values():
            if node.parent in inside:
                inside.add(node)
        self.leave_out({key for key, node in self.nodes.items() if node in inside})

    def leave_out_attribute(self, things: Iterable[Any], name: str) -> None:
        """Stops tracking the attribute ``name`` of the given objects."""
        merged: dict[int, Collection[Any]] = {}
        for node in filter(None, map(self.node_of, things)):
            if (holder := node.holders.get(ATTRIBUTES)) and name not in holder.ignored:
                holder.ignored = merged.setdefault(id(holder.ignored), {*holder.ignored, name})

    @never_compiled
    def before_handler(self, handler: Any) -> Callable[[], list[Callable[[], bool]]]:
        """Prepares to detect the scalars that a signal handler sets.

        Call the returned function after the handler: it makes those scalars baseline values. See
        ``script_handlers.FlagWatcher``.
        """
        # The signal may have interrupted a read of the frames, so local variables are read through the closure.
        closure = getattr(handler, "__closure__", None)
        cells = dict(zip(handler.__code__.co_freevars, closure, strict=True)) if closure else {}
        modules = {root: self.scopes.globals_of(scope) for scope, root in self.roots.items()}

        def read(holder: Contents) -> dict[Any, Any]:
            if holder not in modules:
                return kinds.contents(holder.node.get(), holder.part)
            own = {name: kinds.contents(cell, kinds.SLOTS) for name, cell in cells.items() if name in holder.first}
            return dict(modules[holder]) or {name: slots.get("cell_contents") for name, slots in own.items()}

        def still_has(holder: Contents, key: Any, value: Any) -> bool:
            return read(holder).get(key) is value

        before = {
            holder: read(holder) for holder in self.holders() if holder in modules or holder.node.get() is not None
        }

        @never_compiled
        def after() -> list[Callable[[], bool]]:
            flags: list[Callable[[], bool]] = []
            for holder, old in before.items():
                for key, value in read(holder).items():
                    was = old.get(key, MISSING)
                    if type(value) in SCALARS and was is not value and not _differs(holder.first_value(key), was):
                        holder.first[key] = value
                        holder.always.discard(key)
                        flags.append(functools.partial(still_has, holder, key, value))
            return flags

        return after

    def forget(self, number: int) -> None:
        """Removes the object with id ``number`` from the baseline, so that it counts as created by the loop."""
        self.nodes.pop(number).get = lambda: None
        self._has_freed.append(number)

    def keep_an_eye_on(self, holder: Contents) -> None:
        """Marks ``holder`` as possibly changed, so that it is compared individually from now on."""
        self._suspected[holder] = None

    def busy_holders(self, *, looks: bool) -> list[Contents]:
        """Returns the containers that may have changed. If ``looks`` is False, returns only those already known."""
        if self._suspected:
            self._move_suspected()
        if looks and (self._has_freed or self._ids != self._present_ids()):
            self._has_freed.clear()
            quiet, self._quiet = self._quiet, []
            for holder in quiet:
                if holder.part in (ITEMS, SEQUENCE) and kinds.length(holder.node.get(), holder.part) > len(
                    holder.first
                ):
                    self._busy.append(holder)
                    continue
                now = kinds.contents(holder.node.get(), holder.part)
                holder.ids = list(map(id, now.values()))
                (self._busy if holder.changed_keys(now) or holder.removed_keys(now) else self._quiet).append(holder)
            self._list_quiet_members()
        return self._busy

    def _move_suspected(self) -> None:
        """Makes the suspected containers busy, all at once, because a restore may change each layer of a model."""
        quiet = set(self._quiet)
        self._busy += [holder for holder in self._suspected if holder in quiet]
        self._quiet = [holder for holder in self._quiet if holder not in self._suspected]
        self._suspected.clear()
        self._list_quiet_members()

    def _list_quiet_members(self) -> None:
        self._members = [kinds.members(holder.node.get(), holder.part) for holder in self._quiet]
        ids = [holder.ids for holder in self._quiet]
        self._ids = list(map(len, ids)), list(itertools.chain.from_iterable(ids))

    def _present_ids(self) -> tuple[list[int], list[int]]:
        """Returns the current lengths and member ids of the unchanged containers.

        No Python code runs per object, so a model with a thousand layers takes about a millisecond.
        """
        return list(map(len, self._members)), list(map(id, itertools.chain.from_iterable(self._members)))  # type: ignore[arg-type]


class _AllBut(frozenset[str]):
    def __contains__(self, name: object) -> bool:
        return not super().__contains__(name)


def _is_elsewhere(nodes: Mapping[int, Node], is_closed: Callable[[Any], bool], thing: Any) -> bool:
    """Whether a digest leaves out the contents of ``thing``, because it has a node or does not belong in a snapshot."""
    return (id(thing) in nodes and nodes[id(thing)].get() is thing) or is_closed(thing)


def _is_weight_or_buffer(node: Node) -> bool:
    return isinstance(node.get(), nn.Parameter) or (len(node.path) > 3 and node.path[-3] in STRUCTURE)


def _has_room(node: Node, kind: type) -> bool:
    if issubclass(kind, kinds.TRAINING_CLASSES) or is_users_class(kind) or kinds.is_environment(kind):
        node.room = None
    elif node.room is None and str(kind.__module__).partition(".")[0] not in sys.stdlib_module_names:
        node.room = [MOST_IN_LIBRARY]
    if node.room is not None:
        node.room[0] -= 1
    return node.room is None or node.room[0] >= 0


def _is_special(name: str) -> bool:
    return name.startswith("__") or name == "_abc_impl"


def _step(part: str, key: Any, index: int) -> Path:
    return part, key if type(key) in (str, int) else (index,)


def _is_long(items: Any, node: Node) -> bool:
    if len(items) <= LONG or node.path[-1] in STRUCTURE or all(map(is_model_part, items)):
        return False
    if node.is_data_set:
        return True
    # Many samples may share one archive.
    if len({id(file) for item in itertools.islice(items, 4) for file in _input_files_in(item)}) >= 4:
        return False
    return not issubclass(type(next(iter(items))), torch.Tensor | nn.Module) or len(items) > MOST_TENSORS


def _input_files_in(thing: Any) -> list[Any]:
    """Returns the input files and the readers of such files among ``thing`` and its first members."""
    members = [thing]
    if type(thing) not in SCALARS and kinds.kind_of(thing) is Kind.OPEN:
        for part in kinds.container_kinds(type(thing)):
            members += itertools.islice(kinds.each_member(thing, part), MOST_FIELDS)
    return [each for each in members if input_files.is_input_file(each) or input_files.file_of_reader(each)]


def shown(path: Path) -> str:
    """A path as the script would write it."""
    steps = [(part, key) for part, key in zip(path[1::2], path[2::2], strict=True)]
    text = ""
    for (_, before), (part, key) in zip([("", ""), *steps], steps, strict=False):
        if before in STRUCTURE or (part not in (ITEMS, SEQUENCE) and key not in STRUCTURE and not _is_special(key)):
            text += "" if key == "cell_contents" else f".{key}"
        elif part in (ITEMS, SEQUENCE):
            text += f"[{key[0] if type(key) is tuple else key!r}]"
    return text.removeprefix(".")
