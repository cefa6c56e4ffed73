"""Classifies the objects of a script by what a snapshot can do with them, and reads and writes their contents.

Except for `epoch_properties`, nothing here runs code of the objects: a lazy mapping may import a whole library when it
is asked for its items.
"""

from __future__ import annotations

import argparse
import array
import builtins
import ctypes
import datetime
import decimal
import enum
import fractions
import functools
import io
import itertools
import mmap
import pathlib
import socket
import sys
import threading
import types
import uuid
from collections import ChainMap, OrderedDict, UserDict, UserList, deque
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import numpy as np
import torch
from numpy.lib.format import descr_to_dtype
from torch import nn
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader, Dataset, IterableDataset, Sampler

from seamark._base.logger_packages import is_logger_class
from seamark._base.user_code import has_hooks, is_users_class, is_users_file, is_users_function
from seamark._state.megatron import DATA_PARALLEL
from seamark._state.random_numbers import is_generator
from seamark._torch import gpu
from seamark._torch.tensors import is_wrapper, unsharded, version_of

SCALARS = frozenset({type(None), bool, int, float, str, bytes})


class Kind(enum.Enum):
    """The category that determines how a snapshot treats an object."""

    ATOM = enum.auto()
    """A value that never changes, such as a path."""
    DATA = enum.auto()
    """A tensor, an array or a generator of random numbers."""
    OPEN = enum.auto()
    """An object that contains other objects, in the parts listed by `container_kinds`."""
    ITERATOR = enum.auto()
    """An iterator, whose position can only be restored by consuming its items again."""
    OF_PROCESS = enum.auto()
    """A process-local resource, such as a file, thread or progress bar, whose contents need not be saved."""
    CLOSED = enum.auto()
    """An opaque object, whose state cannot be read."""


# The parts of an object. Snapshots have these signs.
ATTRIBUTES, SLOTS, ITEMS, SEQUENCE = ".", ":", "[", "#"

ATOMS: dict[str, tuple[type, Callable[[Any], Any], Callable[[Any], Any]]] = {
    "complex": (complex, str, complex),
    "range": (range, lambda atom: (atom.start, atom.stop, atom.step), lambda plain: range(*plain)),
    "path": (pathlib.PurePath, str, pathlib.Path),
    "datetime": (datetime.datetime, datetime.datetime.isoformat, datetime.datetime.fromisoformat),
    "date": (datetime.date, datetime.date.isoformat, datetime.date.fromisoformat),
    "time": (datetime.time, datetime.time.isoformat, datetime.time.fromisoformat),
    "ellipsis": (types.EllipsisType, lambda _: None, lambda _: ...),
    "timedelta": (datetime.timedelta, datetime.timedelta.total_seconds, lambda plain: datetime.timedelta(0, plain)),
    "decimal": (decimal.Decimal, str, decimal.Decimal),
    "fraction": (fractions.Fraction, str, fractions.Fraction),
    "uuid": (uuid.UUID, str, uuid.UUID),
    "size": (torch.Size, list, torch.Size),
    "dtype": (torch.dtype, str, lambda plain: {str(each): each for each in _dtypes()}[plain]),
    # After a fault, a rank may have a GPU with another number.
    "device": (torch.device, lambda atom: gpu.place_of(atom) or atom.type, lambda plain: _device(plain)),
    "numpy": (np.generic, lambda atom: (plain_dtype(atom.dtype), atom.tobytes()), lambda plain: _numpy_scalar(*plain)),
    "numpy dtype": (np.dtype, lambda atom: plain_dtype(atom), descr_to_dtype),
}
"""Immutable value types, keyed by their stored name: the class, and its converters to and from plain data."""

FROZEN_DICTS: tuple[Any, ...] = (vars(builtins)["frozendict"],) if sys.version_info >= (3, 15) else ()
SENTINELS: tuple[Any, ...] = (vars(builtins)["sentinel"],) if sys.version_info >= (3, 15) else ()
SEQUENCES = (list, tuple, set, frozenset, deque)
CONTAINERS = (dict, *SEQUENCES, *FROZEN_DICTS)
IMMUTABLE_CONTAINERS = (tuple, frozenset, *FROZEN_DICTS)
NAMESPACES = (argparse.Namespace, types.SimpleNamespace, UserDict, UserList, ChainMap)
TRAINING_CLASSES = (nn.Module, torch.optim.Optimizer, LRScheduler, torch.amp.GradScaler, DataLoader, Dataset, Sampler)
LOCKS = (threading.Condition, threading.Event, type(threading.Lock()), type(threading.RLock()))
HANDLES = (io.IOBase, socket.socket, threading.Thread, *LOCKS)
PIPE = "multiprocessing.connection.Connection"
CHANNELS = {
    PIPE,
    "_queue.SimpleQueue",
    "multiprocessing.managers.BaseProxy",
    "multiprocessing.queues.Queue",
    "multiprocessing.queues.SimpleQueue",
    "queue.Queue",
    "socket.socket",
}
"""Classes that deliver data from another thread or process, listed by name to avoid importing them."""
RESOURCE_MODULES = frozenset(
    {
        "argparse", "asyncio", "bz2", "cProfile", "codecs", "concurrent", "contextlib", "contextvars", "csv", "ctypes",
        "dbm", "gzip", "http", "importlib", "io", "logging", "lzma", "mmap", "multiprocessing", "posix", "profiling",
        "queue", "select", "selectors", "shelve", "socket", "sqlite3", "ssl", "subprocess", "tarfile", "tempfile",
        "thread", "threading", "typing", "urllib", "warnings", "weakref", "weakrefset", "zipfile",
    }
)  # fmt: skip
"""The standard modules whose objects belong to a process. Those of any other standard module are data."""
RECORDS: dict[type, tuple[str, ...]] = {slice: ("start", "stop", "step")}
"""Immutable types that are created from these attributes."""
if sys.version_info >= (3, 14):
    from string.templatelib import Interpolation, Template

    RECORDS[Template] = ("strings", "interpolations")
    RECORDS[Interpolation] = ("value", "expression", "conversion", "format_spec")
LEADING_ON: dict[type, tuple[str, ...]] = {
    **RECORDS,
    types.FunctionType: ("__closure__", "__defaults__", "__kwdefaults__"),
    types.MethodType: ("__self__", "__func__"),
    functools.partial: ("func", "args", "keywords"),
    staticmethod: ("__func__",),
    classmethod: ("__func__",),
    property: ("fget", "fset"),
}
"""For each type, the attributes that refer to other objects and cannot be set."""

_NEEDS_A_LOOK = None


def _by_class[T](function: Callable[[type], T]) -> Callable[[type], T]:
    """Applies ``functools.cache``, whose type annotations do not accept classes as hashable."""
    return functools.cache(function)


def kind_of(thing: Any) -> Kind:
    """Returns the `Kind` of ``thing``, which must not be a scalar."""
    kind = type(thing)
    if kind is dict and "__spec__" in thing:
        # The result of globals() leads to the builtins. The variables of modules are read as scopes.
        return Kind.OF_PROCESS
    if (found := _kind_of_class(kind)) is not _NEEDS_A_LOOK:
        return found
    if issubclass(kind, torch.Tensor):
        is_plain = kind in (torch.Tensor, nn.Parameter) or kind.__name__ == "DTensor"
        if is_wrapper(thing):
            is_plain = hasattr(unsharded(thing), "__tensor_flatten__")
        is_dense = thing.layout is torch.strided and not (thing.is_meta or thing.is_nested or thing.is_quantized)
        return Kind.DATA if is_plain and is_dense else Kind.CLOSED
    if issubclass(kind, np.memmap) and thing.filename is not None:
        # Its contents are in its file. The result of a computation with it has none.
        return Kind.OF_PROCESS
    if issubclass(kind, np.ndarray):
        has_hidden_objects = thing.dtype.hasobject and thing.dtype.kind != "O"
        return Kind.CLOSED if has_hidden_objects or "_mask" in attributes_of(thing) else Kind.DATA
    if issubclass(kind, type):
        return Kind.OPEN if is_users_class(thing) and not issubclass(thing, enum.Enum) else Kind.OF_PROCESS
    if kind is types.FunctionType:
        return Kind.OPEN if is_users_function(thing) or "__wrapped__" in vars(thing) else Kind.OF_PROCESS
    # The counters in a library's logger or client describe its connection, which a new process does not have.
    has_handle = any(issubclass(type(value), HANDLES) for value in attributes_of(thing).values())
    return Kind.OF_PROCESS if has_handle else Kind.OPEN


@_by_class
def _kind_of_class(kind: type) -> Kind | None:
    package, module = str(kind.__module__).partition(".")[0], str(kind.__module__)
    if issubclass(kind, (enum.Enum, *(atom for atom, _, _ in ATOMS.values()))):
        return Kind.ATOM
    if package == "seamark" or issubclass(kind, (*HANDLES, types.ModuleType)):
        return Kind.OF_PROCESS
    if issubclass(kind, torch.Tensor | np.ndarray | type | types.FunctionType):
        return _NEEDS_A_LOOK
    if is_generator(kind) or kind in (bytearray, array.array):
        return Kind.DATA
    if module.startswith(("torch.distributed.", "torch.jit.", DATA_PARALLEL)) and not _is_layer_or_sampler(kind):
        return Kind.OF_PROCESS
    if issubclass(kind, (*CONTAINERS, *NAMESPACES, *TRAINING_CLASSES, *LEADING_ON, types.CellType)):
        return Kind.OPEN
    has_contents = bool(kind.__dictoffset__ or _slots_of(kind)) and not issubclass(kind, int | float | str | bytes)
    # Without hooks, the position of an iterator inside of this one is not known.
    if issubclass(kind, Iterator) and not (has_contents and is_users_class(kind, has_hooks)):
        return Kind.ITERATOR
    if has_contents and (is_users_class(kind) or is_environment(kind)):
        return Kind.OPEN
    is_internal = package == "torch" and not module.startswith("torch.distributions.")
    if is_standard(kind) or is_internal or is_logger_class(kind) or hasattr(kind, "__del__"):
        return Kind.OF_PROCESS
    return _NEEDS_A_LOOK if has_contents else Kind.CLOSED


def is_unreadable_data(thing: Any) -> bool:
    """Whether an object that no snapshot can hold is data of Python or the script, such as a running hash."""
    kind = type(thing)
    if not is_standard(kind):
        return kind_of(thing) is Kind.CLOSED and is_users_class(kind, is_users_file)
    is_code = callable(thing) or issubclass(kind, (types.ModuleType, types.FrameType, types.TracebackType))
    is_resource = str(kind.__module__).lstrip("_").partition(".")[0] in RESOURCE_MODULES
    return kind_of(thing) is Kind.OF_PROCESS and not (is_code or is_resource or kind is dict)


def sign_of_opaque(thing: Any) -> object:
    """Returns a value that changes with an object that no snapshot can hold, or None if there is no such value."""
    kind = type(thing)
    if kind in (io.StringIO, io.BytesIO):
        return None if thing.closed else thing.tell()
    if is_standard(kind) and hasattr(kind, "hexdigest"):
        return thing.hexdigest() if thing.digest_size else thing.hexdigest(8)
    if issubclass(kind, torch.Tensor) and not nn.parameter.is_lazy(thing):
        return None if thing.is_inference() else version_of(thing)
    return None


def class_name(thing: Any) -> tuple[str, str]:
    """Returns the module and qualified name of an object's class, or of the object itself if it is a function."""
    named = thing if type(thing) is types.FunctionType else type(thing)
    return str(named.__module__), named.__qualname__


def plain_dtype(dtype: np.dtype[Any]) -> Any:
    """Describes a data type of NumPy for ``descr_to_dtype``."""
    return dtype.descr if dtype.names else dtype.str


def made_record(kind: Any, fields: list[Any]) -> Any:
    """Creates an instance of one of `RECORDS` from its attributes."""
    if RECORDS[kind][0] == "strings":
        fields = [part for pair in itertools.zip_longest(*fields, fillvalue="") for part in pair]
    return kind(*fields)


def sort_again() -> None:
    """Clears the cached classification. Call it when the set of packages that count as user code changes."""
    _kind_of_class.cache_clear()  # type: ignore[attr-defined]


@_by_class
def is_environment(kind: type) -> bool:
    """Whether a class has the interface of an environment for reinforcement learning."""
    has_methods = all(any(name in vars(base) for base in kind.__mro__) for name in ("step", "reset"))
    return has_methods and not issubclass(kind, TRAINING_CLASSES)


def restarts_at_iter(thing: object) -> bool:
    """Whether ``thing`` is its own iterator, but begins a new pass at each ``iter()``, like DeepSpeed's loader."""
    return "deepspeed.runtime.dataloader.DeepSpeedDataLoader" in _names_of_bases(type(thing))


def is_compiled(thing: Any) -> bool:
    """Whether an object of a library keeps its state in compiled code, or points to such a state."""
    kind = type(thing)
    if issubclass(kind, ctypes.c_void_p | ctypes.CDLL):
        return True
    return kind_of(thing) is Kind.CLOSED or type(kind).__name__ == "pybind11_type" or kind.__name__ == "SwigPyObject"


def _is_layer_or_sampler(kind: type) -> bool:
    """Whether ``kind`` is a sampler or a plain module. TorchScript modules store tensors differently."""
    return issubclass(kind, nn.Module | Sampler) and not issubclass(kind, torch.jit.ScriptModule)


def is_input(thing: Any) -> bool:
    """Whether ``thing`` is a source of data outside of the script's objects, such as a queue, pipe or input file."""
    kind = type(thing)
    if is_standard(kind) and issubclass(kind, io.IOBase):
        try:
            return bool(not thing.closed and thing.readable() and not thing.writable())
        except ValueError:  # its buffer is detached
            return False
    if kind is mmap.mmap or _names_of_bases(kind) & CHANNELS:
        return True
    if is_standard(kind) or kind_of(thing) is not Kind.OF_PROCESS:
        return False
    # A library's queue is usually that of a logger. Its pipes lead to workers, such as a simulator's environments.
    wanted = CHANNELS if is_users_class(kind) else {PIPE}
    values = contents(thing, ATTRIBUTES).values()
    held = (value[0] if type(value) in (list, tuple) and value else value for value in values)
    return any(_names_of_bases(type(value)) & wanted for value in held)


@_by_class
def is_standard(kind: type) -> bool:
    """Whether a class is from Python's standard library."""
    return str(kind.__module__).partition(".")[0] in sys.stdlib_module_names


@_by_class
def _names_of_bases(kind: type) -> set[str]:
    return {f"{base.__module__}.{base.__qualname__}" for base in kind.__mro__}


@_by_class
def container_kinds(kind: type) -> tuple[str, ...]:
    """Returns the parts in which instances of ``kind`` hold objects: items, sequence, attributes or slots."""
    if issubclass(kind, type):
        return (ATTRIBUTES,)
    has = {
        ITEMS: issubclass(kind, (dict, *FROZEN_DICTS)),
        SEQUENCE: issubclass(kind, SEQUENCES),
        ATTRIBUTES: kind.__dictoffset__ and kind is not OrderedDict,
        SLOTS: _slots_of(kind),
    }
    return tuple(part for part, yes in has.items() if yes)


@_by_class
def _slots_of(kind: type) -> tuple[str, ...]:
    if kind is types.CellType:
        return ("cell_contents",)
    own = (vars(base) for base in kind.__mro__ if "__slots__" in vars(base))
    declared = (name for names in own for name, member in names.items() if type(member) is types.MemberDescriptorType)
    return LEADING_ON.get(kind) or (*declared, *epoch_properties(kind))


@_by_class
def epoch_properties(kind: type) -> tuple[str, ...]:
    """Returns the names of a stream's settable properties with "epoch" in their name, which count as its slots.

    A stream that counts epochs in its workers needs shared memory for that, as MosaicML's ``StreamingDataset`` does.
    """
    members = (item for base in kind.__mro__ for item in vars(base).items()) if IterableDataset in kind.__mro__ else ()
    return tuple(name for name, member in members if "epoch" in name and type(member) is property and member.fset)


def can_change(kind: type, part: str) -> bool:
    """Whether the given part of a ``kind`` instance is mutable."""
    if part in (ITEMS, SEQUENCE):
        return not issubclass(kind, IMMUTABLE_CONTAINERS)
    return part != SLOTS or kind not in LEADING_ON


def attributes_of(thing: object) -> dict[str, Any]:
    """Returns the ``__dict__`` of ``thing``, or an empty dict if it has none."""
    try:
        found: dict[str, Any] = object.__getattribute__(thing, "__dict__")
    except AttributeError:
        return {}
    return found


def find_loaded(module: str, name: str) -> Any:
    """Looks up a dotted name in a loaded module, without importing anything or calling ``__getattr__``."""
    found: Any = sys.modules.get(module)
    for part in name.split("."):
        found = attributes_of(found).get(part)
    return found


def contents(thing: Any, part: str) -> dict[Any, Any]:
    """Returns a shallow copy of one part of ``thing`` as a dict. A sequence is keyed by index."""
    if part == SEQUENCE:
        return dict(enumerate(list(members(thing, part))))
    if part == ITEMS:
        return dict(list(_plain_class(thing).items(thing)))
    if part == ATTRIBUTES:
        return dict(attributes_of(thing))
    found = {}
    for name in _slots_of(type(thing)):
        try:  # noqa: SIM105 - this is on the path of each step
            found[name] = object.__getattribute__(thing, name)
        except (AttributeError, ValueError):  # the slot or the cell is empty
            pass
    return found


def members(thing: Any, part: str) -> Iterable[Any]:
    """Returns the values in one part of ``thing``: a live view, except for slots and sequence subclasses."""
    if part == SEQUENCE:
        return thing if type(thing) in CONTAINERS else list(_plain_class(thing).__iter__(thing))
    if part == ITEMS:
        values: Iterable[Any] = _plain_class(thing).values(thing)
        return values
    return (attributes_of(thing) if part == ATTRIBUTES else contents(thing, part)).values()


def keys_of(mapping: Any) -> list[Any]:
    """Returns the keys of a dict."""
    return list(_plain_class(mapping).keys(mapping))


def each_member(thing: Any, part: str) -> Iterator[Any]:
    """Iterates over the values in one part of ``thing``, without copying a container."""
    found: Iterator[Any] = _plain_class(thing).__iter__(thing) if part == SEQUENCE else iter(members(thing, part))
    return found


def length(thing: Any, part: str) -> int:
    """Returns the number of values in one part of ``thing``, without copying a container."""
    found: int = _plain_class(thing).__len__(thing) if part in (ITEMS, SEQUENCE) else len(contents(thing, part))
    return found


def is_followed(thing: Any, part: str) -> bool:
    """Whether `members` returns a live view of this part."""
    return part in (ITEMS, ATTRIBUTES) or (part == SEQUENCE and type(thing) in CONTAINERS)


def update(thing: Any, part: str, values: dict[Any, Any], removed: Iterable[Any] = ()) -> None:
    """Sets and removes some attributes, slots or items."""
    if part == SLOTS or isinstance(thing, type):
        setter: Any = type if isinstance(thing, type) else object
        for name, value in values.items() if can_change(type(thing), part) else ():
            setter.__setattr__(thing, name, value)
        return
    mapping = thing if part == ITEMS else attributes_of(thing)
    plain = _plain_class(mapping)
    for key in removed:
        plain.pop(mapping, key, None)
    for key, value in values.items():
        plain.__setitem__(mapping, key, value)


def replace(thing: Any, keys: list[Any] | None, values: list[Any]) -> None:
    """Replaces the whole contents of a dict, or without ``keys`` those of a sequence, in place."""
    plain = _plain_class(thing)
    plain.clear(thing)
    if keys is None:
        (plain.update if plain is set else plain.extend)(thing, values)
    else:
        for key, value in zip(keys, values, strict=True):
            plain.__setitem__(thing, key, value)


def made_immutable(kind: type, keys: list[Any] | None, values: list[Any]) -> Any:
    """Creates an instance of a subclass of `IMMUTABLE_CONTAINERS` without running that class's code."""
    plain: Any = _plain_base(kind)
    try:
        return plain.__new__(kind, values if keys is None else zip(keys, values, strict=True))
    except TypeError:  # a class in C, as that of the result of torch.max
        return tuple(values)


def _plain_class(container: object) -> Any:
    return _plain_base(type(container))


@_by_class
def _plain_base(kind: type) -> type:
    return next(base for base in (OrderedDict, *CONTAINERS) if issubclass(kind, base))


def _dtypes() -> list[torch.dtype]:
    return [value for value in vars(torch).values() if type(value) is torch.dtype]


def _device(plain: int | str) -> torch.device:
    """Converts a stored device to a ``torch.device``."""
    return torch.device(plain) if isinstance(plain, str) else gpu.device_at(plain)


def _numpy_scalar(dtype: Any, data: bytes) -> Any:
    kind: Any = descr_to_dtype(dtype)
    return np.frombuffer(bytearray(data), kind)[0] if data else kind.type()
