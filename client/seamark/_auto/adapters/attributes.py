"""Saves and restores the attributes of a trainer and its callbacks, most of which have no ``state_dict``.

One rule covers counters, histories, accumulated metrics and weight averages: an attribute made of builtins and tensors
is saved once it differs from its value at the start of the run. Tensors always count as changed. Unchanged attributes
keep the value that the new process gives them, which may be a different file descriptor or start time. The items
of a ``defaultdict`` may also be plain objects, such as meters, because its factory can create them again.

Any other attribute is *opaque*. Changes inside it are tracked like changes to a script's variables. So is a
container that has become too large or has got other objects, and a new value that is plain data. If any other opaque
attribute is replaced, the verdict on a resume names it.

``_state/variables`` can't replace this module. With the trainer's objects as roots of its baseline, a Lightning run
that started from its own checkpoint resumes with other weights
(``test_a_training_from_a_checkpoint_continues_as_it_began``).
"""

from __future__ import annotations

import contextlib
import copy
import functools
import itertools
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader

from seamark._base.user_code import is_users_function
from seamark._state.state_dicts import unprepared
from seamark._state.stateful import as_value
from seamark._state.subclasses import load_parts
from seamark._state.variables import first_use, functions, kinds, leave_out
from seamark._state.variables.baseline import LONG, Path
from seamark._state.variables.growth import GROWTH, is_never_shortened
from seamark._torch.hooks import never_compiled
from seamark._torch.modules import all_buffers
from seamark._torch.tensors import is_wrapper, local, parts_of
from seamark._worker.errors.suspects import SUSPECTS

MOST_VALUES = 10_000
"""The values above which only snapshots save an attribute, as a variable. 100 scalars in a list count as one."""
MOST_MEMBERS = 64
"""The number of an attribute's items or attributes that the census gets."""
SCALARS = {type(None), bool, int, float, str, bytes}
SEQUENCES = {kind.__name__: kind for kind in (list, tuple, set, deque)}
MAPPINGS = {kind.__name__: kind for kind in (dict, OrderedDict, Counter, defaultdict)}
FACTORIES = {kind.__name__: kind for kind in (list, set, dict, int, float)}
TRACKED = (nn.Module, torch.optim.Optimizer, LRScheduler)
LOST = " lost"
AS_VARIABLES = " as variables"


class Holder(NamedTuple):
    """An object whose attributes belong to the state.

    Attributes:
        thing: the object.
        always: attributes that are saved also if they have not changed, because a checkpoint may have set them.
        never: attributes that are saved in another way, or that the framework manages.
    """

    thing: Any
    always: Collection[str] = ()
    never: Collection[str] = ()


class AttributeState:
    """Provides a ``state_dict`` for the attributes of objects, recursing into instances of user-defined classes.

    Args:
        holders: the objects whose attributes are saved, by name.
        tracked: the objects that are already saved elsewhere.

    Attributes:
        objects: the additional models, optimizers and LR schedulers found among the attributes, by name.
        as_variables: by path, the attributes that `state_dict` has only named. The caller saves this dict as a
            variable and then empties it, and restores it before `load_state_dict`.
        restored_names: the attributes of instances of the script's classes that the latest load has found saved.
    """

    def __init__(self, holders: Mapping[str, Holder], tracked: Iterable[Any]) -> None:
        self.objects: dict[str, Any] = {}
        self.as_variables: dict[str, Any] = {}
        self.restored_names: list[str] = []
        self._holders: dict[str, Holder] = {}
        self._left_out = leave_out.left_out()
        self._seen = {id(holder.thing) for holder in holders.values()}
        for thing in tracked:
            self._is_new(thing)
        for name, holder in holders.items():
            self._add(name, holder)
        self._first = {path: _read(value) for path, _, value in self._attributes()}
        self._lost: list[str] = []
        self._handed_over: dict[str, Any] = {}

    @property
    def holders(self) -> list[Any]:
        """All objects whose attributes are tracked, including nested objects."""
        return [holder.thing for holder in self._holders.values()]

    def loaders(self) -> dict[str, Any]:
        """Returns the attributes that are DataLoaders, by path. `state_dict` has nothing of their contents."""
        return {
            f"{owner}.{name}": value
            for owner, holder in self._holders.items()
            for name, value in vars(holder.thing).items()
            if type(value) not in SCALARS
            # The loaders of Accelerate only pretend to be of that class.
            if issubclass(type(value), DataLoader) or issubclass(type(_base_loader(value)), DataLoader)
        }

    def hand_over(self, is_taken: Callable[[Any], bool]) -> dict[str, Any]:
        """Returns the opaque attributes that ``is_taken`` accepts, by path. The caller must save their contents."""
        self._handed_over = {
            path: first.thing
            for path, first in self._first.items()
            if first.is_opaque and not issubclass(type(first.thing), TRACKED) and is_taken(first.thing)
        }
        return self._handed_over

    def for_census(self) -> Iterator[tuple[Path, Any]]:
        """Yields the values that the loop has put into attributes of the script's objects, and the members of these."""
        for path, _, value in self._attributes():
            if type(value) in SCALARS or (path in self._first and self._first[path].thing is value):
                continue
            if _is_of_scripts_class(self._holders[path.rpartition(".")[0]].thing):
                parts = kinds.container_kinds(type(value)) if kinds.kind_of(value) is kinds.Kind.OPEN else ()
                members = (member for part in parts for member in kinds.each_member(value, part))
                for thing in (value, *itertools.islice(members, MOST_MEMBERS)):
                    if type(thing) not in SCALARS:
                        yield ("objects", kinds.ATTRIBUTES, path), thing

    def state_dict(self) -> dict[str, Any]:
        """The attributes that have changed, by their paths."""
        state: dict[str, Any] = {LOST: [*self._lost]}
        variables = []
        for path, is_wanted, value in self._attributes():
            if path in self._handed_over and self._handed_over[path] is value:
                continue
            first = self._first.get(path)
            # Avoid traversing a large object again in each step.
            now = _opaque(value) if first and first.is_opaque and first.thing is value else _read(value, first)
            if now.has_tensors:
                GROWTH.measure(path, now.tensor_bytes, functools.partial(self._is_unbounded, path, value))
            if not now.is_opaque:
                if is_wanted or now.has_tensors or first is None or first.has_tensors or now.value != first.value:
                    state[path] = now.value
            elif (first is None or now.value != first.value) and path not in self._lost:
                if self._is_variable(path, value):
                    self.as_variables[path] = value
                    variables.append(path)
                else:
                    state[LOST].append(path)
        return state | ({AS_VARIABLES: variables} if variables else {})

    def _is_variable(self, path: str, value: Any) -> bool:
        """Whether an opaque attribute is data. A framework's short containers hold its own objects, such as hooks."""
        if type(value) in (*kinds.CONTAINERS, *MAPPINGS.values(), np.ndarray):
            is_long = (value.size if type(value) is np.ndarray else len(value)) > LONG
            if is_long or _is_of_scripts_class(self._holders[path.rpartition(".")[0]].thing):
                return True
        return _is_plain_data(value)

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restores the attributes. Containers and tensors are updated in place, since they may be aliased."""
        variables = state.get(AS_VARIABLES, [])
        self._lost = [*state[LOST], *(path for path in variables if path not in self.as_variables)]
        # A hook that runs again may have changed an attribute which had its first value when the state was saved.
        firsts = ((path, self._first.get(path), value) for path, _, value in self._attributes())
        unchanged = {
            path: first.value
            for path, first, value in firsts
            if first and not first.is_opaque and not first.has_tensors and path not in (*self._lost, *variables)
            if _read(value).has_tensors or _read(value).value != first.value
        }
        markers = self._markers()
        self.restored_names = []
        for path, saved in (unchanged | dict(state)).items():
            owner, _, name = path.rpartition(".")
            if self._left_out.covers(path):
                SUSPECTS.add_lost([path], leave_out.REASON)
            elif path in markers and path in state:
                SUSPECTS.add_lost([path], first_use.REASON)
            elif owner in self._holders:
                attributes = vars(self._holders[owner].thing)
                attributes[name] = decoded(saved, attributes.get(name))
                if path in state and _is_of_scripts_class(self._holders[owner].thing):
                    self.restored_names.append(path)
        for path in variables:
            if path in self.as_variables:
                self._take_variable(path)

    def _take_variable(self, path: str) -> None:
        """Gives an attribute its value from `as_variables`. A container is updated in place."""
        owner, _, name = path.rpartition(".")
        if self._left_out.covers(path):
            SUSPECTS.add_lost([path], leave_out.REASON)
        elif owner in self._holders:
            attributes, value = vars(self._holders[owner].thing), self.as_variables[path]
            present = attributes.get(name)
            if type(present) is type(value) and isinstance(value, dict | list | set | deque):
                keys = list(value) if isinstance(value, dict) else None
                kinds.replace(present, keys, list(value.values() if isinstance(value, dict) else value))
                value = present
            attributes[name] = self.as_variables[path] = value
            if _is_of_scripts_class(self._holders[owner].thing):
                self.restored_names.append(path)

    def _is_unbounded(self, path: str, value: Any) -> bool:
        owner, _, name = path.rpartition(".")
        return is_never_shortened(value, name, first_use.files_of(type(self._holders[owner].thing)))

    def _markers(self) -> set[str]:
        """Returns the attributes whose saved values would keep the script from creating a lost one again."""
        found = set()
        for owner, _, name in (path.rpartition(".") for path in self._lost):
            thing = self._holders[owner].thing if owner in self._holders else None
            if thing is not None and vars(thing).get(name) is None:
                code = first_use.of_class(type(thing))
                markers = code.markers_of(name) if code.is_needed(name) else set()
                weights = thing.named_parameters() if isinstance(thing, nn.Module) else ()
                trained = {key.partition(".")[0] for key, weight in weights if weight.requires_grad}
                if not any(code.made_with(marker) & trained for marker in markers):
                    found |= {f"{owner}.{marker}" for marker in markers}
        return found

    @never_compiled
    def before_handler(self, handler: Any) -> Callable[[], list[Callable[[], bool]]]:
        """Implements ``script_handlers.FlagWatcher``: scalars that a signal handler sets count as initial values."""
        before = {path: value for path, _, value in self._attributes()}

        @never_compiled
        def after() -> list[Callable[[], bool]]:
            now = {path: value for path, _, value in self._attributes() if type(value) in SCALARS}
            flags = {path: value for path, value in now.items() if before.get(path) is not value}
            self._first |= {path: _read(value) for path, value in flags.items()}
            return [lambda: any(flags.get(path, self) is value for path, _, value in self._attributes())] * bool(flags)

        return after

    def name_losses(self) -> None:
        """Gives the verdict the changed attributes that the loaded state could not restore."""
        SUSPECTS.add_lost(
            self._lost,
            "the attribute is reset to its initial value. If the result depends on it, make it plain data or tensors, "
            "or create it before the first step",
        )

    def _add(self, owner: str, holder: Holder) -> None:
        self._holders[owner] = holder
        for name, value in list(vars(holder.thing).items()):
            if name in holder.never:
                continue
            if issubclass(type(value), TRACKED):
                if self._is_new(value):
                    self.objects[f"{owner}.{name}"] = value
            elif _is_of_scripts_class(value) and self._is_new(value):
                self._add(f"{owner}.{name}", Holder(value))

    def _is_new(self, thing: Any) -> bool:
        """Marks an object as seen, and returns whether it adds state. A wrapper around a known object adds none."""
        thing = unprepared(thing)
        parts = [*thing.parameters(), *all_buffers(thing)] if isinstance(thing, nn.Module) else [thing]
        new = set(map(id, parts)) - self._seen
        self._seen |= new
        return bool(new)

    def _attributes(self) -> Iterator[tuple[str, bool, Any]]:
        for owner, holder in self._holders.items():
            for name, value in vars(holder.thing).items():
                if name not in holder.never and not (self._left_out.names and self._left_out.covers(f"{owner}.{name}")):
                    yield f"{owner}.{name}", name in holder.always, value


def _base_loader(value: object) -> object:
    return kinds.attributes_of(value).get("base_dataloader")


def _is_of_scripts_class(value: object) -> bool:
    kind = type(value)
    return any(map(is_users_function, vars(kind).values())) and hasattr(value, "__dict__")


def _is_plain_data(value: object) -> bool:
    """Whether a value has only containers, tensors, functions with a name, and immutable values such as dates."""
    waiting = [value]
    seen = set()
    while waiting:
        thing = waiting.pop()
        if type(thing) in SCALARS or id(thing) in seen or _has_name(thing):
            continue
        seen.add(id(thing))
        if issubclass(type(thing), kinds.CONTAINERS) and kinds.kind_of(thing) is kinds.Kind.OPEN:
            for part in kinds.container_kinds(type(thing)):
                waiting += kinds.members(thing, part)
            if kinds.ITEMS in kinds.container_kinds(type(thing)):
                waiting += kinds.keys_of(thing)
        elif issubclass(type(thing), nn.Parameter) or kinds.kind_of(thing) not in (kinds.Kind.ATOM, kinds.Kind.DATA):
            return False
    return True


def _has_name(thing: Any) -> bool:
    """Whether ``thing`` is a function that a new process finds by its name, unlike a framework's hook."""
    is_global = is_users_function(thing) and "<" not in thing.__code__.co_qualname
    return is_global or bool(functions.mathematical_name(thing))


class _Reading(NamedTuple):
    """An attribute's encoded value at one time. If it is opaque, ``value`` holds only its id and length."""

    thing: Any
    value: Any
    has_tensors: bool = False
    is_opaque: bool = False
    tensor_bytes: int = 0
    defaultdicts: Collection[Any] = ()


def _read(thing: Any, first: _Reading | None = None) -> _Reading:
    """Encodes an attribute. ``first`` is its reading at the start of the run, which a new process has too."""
    if type(thing) in SCALARS:
        return _Reading(thing, thing)
    encoder = _Encoder(first.defaultdicts if first else ())
    try:
        value = encoder.encoded(thing)
    except (_Opaque, RecursionError):
        return _opaque(thing)
    return _Reading(thing, value, encoder.has_tensors, False, encoder.tensor_bytes, encoder.defaultdicts)


def _opaque(thing: Any) -> _Reading:
    is_container = type(thing) in (*SEQUENCES.values(), *MAPPINGS.values())
    return _Reading(thing, (id(thing), len(thing) if is_container else 0), is_opaque=True)


class _Opaque(Exception):
    """Raised when a value can't be encoded, because it contains unsupported types or is too large."""


class _Encoder:
    """Prepares a value for ``pack``: scalars, and tuples that begin with a type's name. Tensors are not copied.

    Args:
        with_objects: the ``defaultdict``s whose items may be plain objects.

    Attributes:
        defaultdicts: those that were encoded, and whose factory is no builtin.
    """

    def __init__(self, with_objects: Collection[Any]) -> None:
        self.has_tensors, self.tensor_bytes = False, 0
        self.defaultdicts: list[Any] = []
        self._with_objects = set(map(id, with_objects))
        self._room = float(MOST_VALUES)

    def encoded(self, value: Any) -> Any:
        kind = type(value)
        self._use(1)
        if kind in SCALARS:
            return value
        if kind in SEQUENCES.values():
            self._use(len(value) / 100)
            items = list(value) if set(map(type, value)) <= SCALARS else [self.encoded(item) for item in value]
            return kind.__name__, items, getattr(value, "maxlen", None)
        if kind in MAPPINGS.values():
            if kind is defaultdict and value.default_factory not in (None, *FACTORIES.values()):
                self.defaultdicts.append(value)
            encode_item = self._item_of_factory if id(value) in self._with_objects else self.encoded
            pairs = [[self.encoded(key), encode_item(item)] for key, item in value.items()]
            return kind.__name__, pairs, getattr(getattr(value, "default_factory", None), "__name__", None)
        if issubclass(kind, np.generic | np.ndarray) and value.dtype.kind in "biufc":
            self._use(value.size / 100)
            return "numpy", value.tobytes(), (value.dtype.str, value.shape, issubclass(kind, np.generic))
        if issubclass(kind, torch.Tensor) and not issubclass(kind, nn.Parameter) and _is_dense(value):
            self.has_tensors, self.tensor_bytes = True, self.tensor_bytes + local(value).nbytes
            return "tensor", local(value), None
        if kind.__name__ in ("Generator", "Random", "RandomState") and (generator := as_value(value)):
            return "generator", self.encoded(generator.state_dict()), None
        raise _Opaque

    def _item_of_factory(self, item: Any) -> Any:
        kind = type(item)
        is_plain = kinds.container_kinds(kind) == (kinds.ATTRIBUTES,) and kinds.kind_of(item) is kinds.Kind.OPEN
        if not is_plain or issubclass(kind, (type, *TRACKED)):
            return self.encoded(item)
        # The factory knows the new process's device.
        own = {name: self.encoded(each) for name, each in vars(item).items() if type(each) is not torch.device}
        return "object", own, kind.__qualname__

    def _use(self, room: float) -> None:
        self._room -= room
        if self._room < 0:
            raise _Opaque


def _is_dense(tensor: torch.Tensor) -> bool:
    return tensor.layout is torch.strided and not (tensor.is_meta or tensor.is_nested or tensor.is_quantized)


def decoded(saved: Any, present: Any = None) -> Any:
    """Decodes a saved attribute. A compatible container, tensor or RNG in ``present`` is updated in place."""
    if type(saved) in SCALARS:
        return saved
    kind, content, detail = saved
    if kind in SEQUENCES:
        return _sequence(SEQUENCES[kind], content, detail, present)
    if kind in MAPPINGS:
        if type(present) is not MAPPINGS[kind]:
            present = defaultdict(FACTORIES.get(detail)) if kind == "defaultdict" else MAPPINGS[kind]()
        before = copy.copy(present)
        present.clear()
        for encoded_key, item in content:
            key, inner = decoded(encoded_key), None
            # A defaultdict makes the inner container as the script wants it.
            with contextlib.suppress(KeyError):
                inner = before[key]
            if type(item) not in SCALARS and item[0] == "object" and item[2] != type(inner).__qualname__:
                SUSPECTS.add_lost([f"the {item[2]} at {key!r}"], "the factory of its defaultdict creates another class")
            else:
                present[key] = decoded(item, inner)
        return present
    if kind == "object":
        vars(present).update({name: decoded(each, vars(present).get(name)) for name, each in content.items()})
        return present
    if kind == "numpy":
        dtype, shape, is_scalar = detail
        array = np.frombuffer(content, dtype).reshape(shape).copy()
        return array[()] if is_scalar else array
    if kind == "tensor" and is_wrapper(content):
        if not is_wrapper(present) or local(present).shape != content.shape:
            return content
        load_parts(present, parts_of(content))
        return present
    if kind == "tensor":
        own = local(present) if isinstance(present, torch.Tensor) else None
        if own is None or (own.shape, own.dtype) != (content.shape, content.dtype) or 0 in own.stride():
            return content.clone()
        if not torch.equal(own, content.to(own.device)):
            own.copy_(content)
        return present
    if generator := as_value(present):
        generator.load_state_dict(decoded(content))
    return present


def _sequence(kind: Any, content: list[Any], maxlen: int | None, present: Any) -> Any:
    is_alike = type(present) is kind
    before = list(present) if is_alike and kind is not set and len(present) == len(content) else []
    # Items may alias each other, as in [tensor] * 3, and then can't be restored in place.
    before = before if len(set(map(id, before))) == len(content) else [None] * len(content)
    items = list(map(decoded, content, before))
    if not is_alike or kind is tuple:
        return deque(items, maxlen) if kind is deque else kind(items)
    present.clear()
    (present.update if kind is set else present.extend)(items)
    return present
