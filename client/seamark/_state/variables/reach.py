"""Finds the objects that a piece of the script's code may read, without running any of it.

Python reports no read of a variable. So this follows each *chain* in the bytecode, such as ``self.buffers["obs"]``,
through the objects as they are now, and goes on in the functions to which the chains lead. The object at the end of a
chain is *passed on*. A chain whose start is not known, such as a parameter, is tried on all objects that are passed on.
"""

from __future__ import annotations

import contextlib
import dis
import functools
import inspect
import itertools
from collections import defaultdict
from collections.abc import Callable, Container, Iterator, Mapping
from dataclasses import dataclass
from types import CodeType, FunctionType, MemberDescriptorType, MethodType, ModuleType
from typing import Any, NamedTuple

from torch import nn
from torch.optim import Optimizer
from torch.utils.data import Dataset

from seamark._base.user_code import FRAMEWORKS, is_users_class, is_users_function, package_of
from seamark._state.variables.baseline import MISSING
from seamark._state.variables.kinds import SCALARS, attributes_of, is_standard
from seamark._torch.modules import SUBMODULES

MOST_ITEMS = 16
"""The number of a container's items that are passed on with it."""
MOST_STEPS = 50_000
"""The work after which the search ends."""
ONLY_WRITING = frozenset({"append", "extend", "clear", "fill", "fill_", "zero_", "close"})
"""The methods of containers, arrays and generators that tell their caller nothing."""
IMPLICIT = ("__call__", "forward", "__getitem__", "__next__")
"""The methods that code may run without naming them."""
NOT_ENTERED = ("torch", "deepspeed")
"""The packages whose methods look at everything, as when a scheduler finds its optimizer or an engine is saved."""


@dataclass(frozen=True)
class ByName:
    """The attribute that a call of ``getattr`` reads. Only the ``start`` of its name is known, which may be empty."""

    start: str


@dataclass(frozen=True)
class Alias:
    """The end of a chain that is not passed on if it is ``iterator``, because that only gets another name."""

    iterator: Any


Step = str | tuple[Any] | ByName | Alias
"""The name of an attribute, a constant subscript in a tuple, a call of ``getattr``, or an assignment."""
HasLine = Callable[[str, int], bool]
"""Returns whether a line of a file counts."""


class Chain(NamedTuple):
    """An expression that begins at a variable, or at any other value if ``variable`` is empty."""

    line: int
    variable: str
    steps: tuple[Step, ...] = ()
    is_store: bool = False


class Readings:
    """What some code may read, outside of the lines that ``has_line`` rejects.

    A line such as ``batches = iter(stream)`` does not read an iterator that ``is_old``, if only rejected lines use
    the new name.

    Attributes:
        read: the objects on its chains, by id.
        methods: the object and the name of each method that it names.
        loose: the steps of the chains whose start is not known.
        calls_next: whether it names ``next`` or ``__next__``.
    """

    def __init__(self, has_line: HasLine, is_old: Callable[[object], object] = lambda _: False) -> None:
        self._has_line = has_line
        self._is_old = is_old
        self.read: dict[int, Any] = {}
        self.methods: list[tuple[Any, Step]] = []
        self.loose: set[tuple[Step, ...]] = set()
        self.calls_next = False
        self._passed: set[int] = set()
        self._entered: set[tuple[int, int]] = set()
        self._todo: list[tuple[Any, tuple[Step, ...]]] = []

    def add(self, code: CodeType, variables: Mapping[str, Any], lines: Container[int]) -> None:
        """Adds the ``lines`` of a running function, whose local and global variables are in ``variables``."""
        self._add_code(code, variables, lines, is_users=True)
        for _ in range(MOST_STEPS):
            if not self._todo:
                break
            self._follow(*self._todo.pop())

    def _add_code(
        self, code: CodeType, variables: Mapping[str, Any], lines: Container[int] | None, *, is_users: bool
    ) -> None:
        stored: set[tuple[str, tuple[Step, ...]]] = set()
        is_of_library = package_of(code.co_filename) not in ("", *NOT_ENTERED, *FRAMEWORKS)
        parameters = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount] if is_of_library else ()
        for line, variable, steps, is_store in chains_in(code):
            if (lines is not None and line not in lines) or not self._has_line(code.co_filename, line):
                continue
            if is_store:
                stored.add((variable, steps))
                continue
            self.calls_next |= variable == "next" or "__next__" in steps
            # What the code has assigned before is not the value that the variable has now.
            own = next((count for count in range(len(steps) + 1) if (variable, steps[:count]) in stored), None)
            is_known = own is None and variable in variables
            if ByName("") in steps and not (is_known and is_users):
                # Any attribute of any object would be everything.
                steps = steps[: steps.index(ByName(""))]
            if is_known:
                self._todo.append((variables[variable], (*steps, *self._alias_in(code, line, variables))))
            elif (is_users or variable in parameters) and (rest := steps[own:]) and rest not in self.loose:
                self.loose.add(rest)
                self._todo += [(self.read[number], rest) for number in self._passed if _fits(self.read[number], rest)]

    def _alias_in(self, code: CodeType, line: int, variables: Mapping[str, Any]) -> list[Alias]:
        """Returns the last step of the chain in a line that only names an old iterator, and nothing for any other."""
        names = _names_given(code).get(line, ())
        values = (variables.get(name) for name in names)
        iterators = [each for each in values if issubclass(type(each), Iterator) and is_standard(type(each))]
        if not iterators or not self._is_old(iterators[0]) or "iter" in variables:
            return []
        uses = (chain for chain in chains_in(code) if chain.variable in names and not chain.is_store)
        return [] if any(self._has_line(code.co_filename, use.line) for use in uses) else [Alias(iterators[0])]

    def _follow(self, thing: Any, steps: tuple[Step, ...]) -> None:
        if type(thing) in SCALARS:
            return
        if not steps:
            self._pass_on(thing)
            return
        if isinstance(steps[0], Alias):
            if thing is not steps[0].iterator:
                self._pass_on(thing)
            return
        if isinstance(steps[0], ByName):
            start = steps[0].start
            names = () if type(thing) is ModuleType else attributes_of(thing)
            self._todo += [(thing, (name,)) for name in {start, *names} if name.startswith(start)]
            return
        found = _member(thing, steps[0])
        is_own = type(steps[0]) is tuple or steps[0] in attributes_of(thing)
        function = found.fget if type(found) is property else found
        is_method = type(function) is FunctionType and not is_own and not issubclass(type(thing), type)
        if not is_method and steps[0] in ONLY_WRITING:
            return
        self.read[id(thing)] = thing
        if is_method:
            self.methods.append((thing, steps[0]))
            self._enter(function, thing)
        elif found is MISSING or (not is_own and inspect.ismethoddescriptor(found)):
            self._pass_on(thing)
        else:
            self._todo.append((found, steps[1:]))

    def _pass_on(self, thing: Any) -> None:
        if id(thing) in self._passed:
            return
        kind = type(thing)
        self.read[id(thing)] = thing
        self._passed.add(id(thing))
        self._todo += [(thing, steps) for steps in self.loose if _fits(thing, steps)]
        if kind is FunctionType:
            self._enter(thing, MISSING)
        elif kind is MethodType:
            self._enter(thing.__func__, thing.__self__)
        elif kind is functools.partial:
            self._todo += [(part, ()) for part in (thing.func, thing.args, thing.keywords)]
        elif issubclass(kind, dict) or kind in (list, tuple):
            items = dict.values(thing) if issubclass(kind, dict) else thing
            self._todo += [(item, ()) for item in itertools.islice(items, MOST_ITEMS)]
        elif is_users_class(kind) and not issubclass(kind, Dataset):
            # What a data set reads is a part of its loader's position.
            self._todo += [(thing, (name,)) for name in IMPLICIT]

    def _enter(self, function: Any, owner: Any) -> None:
        """Adds a function of the script, or one of a library with only the chains that begin at its parameters."""
        if type(function) is not FunctionType or (id(function), id(owner)) in self._entered:
            return
        self._entered.add((id(function), id(owner)))
        self._enter(vars(function).get("__wrapped__"), owner)
        code = function.__code__
        is_users = is_users_function(function)
        variables = _variables_of(function) if is_users else {}
        # The path would not tell, because ``package_of`` is empty for the files of ``LIBRARIES_IN_CHECKOUTS``.
        is_entered = str(function.__globals__.get("__name__")).partition(".")[0] not in NOT_ENTERED
        if owner is not MISSING and code.co_argcount and is_entered:
            variables[code.co_varnames[0]] = owner
        if is_users or is_entered:
            self._add_code(code, variables, None, is_users=is_users)


def _fits(thing: Any, steps: tuple[Step, ...]) -> bool:
    """Whether a chain of unknown start is tried on ``thing``. Many trainers have a ``state``, as optimizers do."""
    return steps[0] != "state" or not issubclass(type(thing), Optimizer)


def _variables_of(function: FunctionType) -> dict[str, Any]:
    """Returns the global variables and the closure's variables that a function uses."""
    code = function.__code__
    names = {chain.variable for chain in chains_in(code)} - {*code.co_varnames, *code.co_cellvars}
    found = {name: function.__globals__[name] for name in names & function.__globals__.keys()}
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        with contextlib.suppress(ValueError):  # the cell is empty
            found[name] = cell.cell_contents
    return found


def _member(thing: Any, step: str | tuple[Any]) -> Any:
    """Returns an attribute or an item, or ``MISSING``. It runs no code of the script."""
    kind = type(thing)
    if isinstance(step, tuple):
        if issubclass(kind, dict):
            return dict.get(thing, step[0], MISSING)
        is_index = kind in (list, tuple) and type(step[0]) is int and -len(thing) <= step[0] < len(thing)
        return thing[step[0]] if is_index else MISSING
    found = inspect.getattr_static(thing, step, MISSING)
    if type(found) is MemberDescriptorType:
        with contextlib.suppress(AttributeError, TypeError):  # the slot is empty, or ``thing`` is its class
            return found.__get__(thing)
    if found is MISSING and issubclass(kind, nn.Module):
        return attributes_of(thing).get(SUBMODULES, {}).get(step, MISSING)
    return found.__func__ if type(found) is staticmethod else found


# --- the bytecode ----------------------------------------------------------------------------------------------

_SCOPES = ("_FAST", "_DEREF", "_NAME", "_GLOBAL")
_WITHOUT_EFFECT = ("EXTENDED_ARG", "COPY", "NOP")
_OF_ASSIGNMENT = ("LOAD_", "PUSH_NULL", "CALL", "SWAP", "STORE_", "EXTENDED_ARG")


@functools.cache
def chains_in(code: CodeType) -> list[Chain]:
    """Returns the chains of a function and of those inside it, in the order in which they are evaluated."""
    chains: list[Chain] = []
    is_open = False
    for line, word, value in _with_getattr(_operations(code)):
        if word in ("load", "store"):
            chains.append(Chain(line, value, is_store=word == "store"))
        elif word in ("get", "set"):
            start = chains.pop() if is_open else Chain(line, "")
            chains.append(start._replace(steps=(*start.steps, value), is_store=word == "set"))
        elif word == "code":
            own = {*value.co_varnames, *value.co_cellvars}
            inner = (chain for chain in chains_in(value) if not chain.is_store)
            chains += [chain._replace(variable="") if chain.variable in own else chain for chain in inner]
        is_open = word in ("load", "get")
    return [chain for chain in chains if not chain.variable.startswith("__") and (chain.variable or not chain.is_store)]


@functools.cache
def _names_given(code: CodeType) -> dict[int, set[str]]:
    """Returns the variables that each line sets, if it only assigns constants and one chain, or ``iter()`` of that."""
    others = (each.positions for each in dis.get_instructions(code) if not each.opname.startswith(_OF_ASSIGNMENT))
    other_lines = {positions.lineno for positions in others if positions}
    by_line = defaultdict[int, list[Chain]](list)
    for chain in chains_in(code):
        if chain.line not in other_lines and chain != Chain(chain.line, "iter"):
            by_line[chain.line].append(chain)
    names = {
        line: {each.variable for each in chains if each.is_store and not each.steps} for line, chains in by_line.items()
    }
    return {line: found for line, found in names.items() if len(by_line[line]) == len(found) + 1}


def _with_getattr(operations: Iterator[tuple[int, str, Any]]) -> Iterator[tuple[int, str, Any]]:
    """Yields the operations, and a `ByName` at the end of the chain that is the first argument of ``getattr``."""
    loaded = ""
    is_in_argument = False
    for line, word, value in operations:
        if is_in_argument and word != "get":
            yield line, "get", ByName(value if word == "text" else "")
            is_in_argument = False
        if word == "load":
            is_in_argument = loaded == "getattr"
            loaded = value
        yield line, word, value


def _operations(code: CodeType) -> Iterator[tuple[int, str, Any]]:
    """Yields the line, kind and argument of each operation. Like ``liveness``, it matches words in opcode names."""
    instructions = [each for each in dis.get_instructions(code) if each.opname not in _WITHOUT_EFFECT]
    is_used = False
    for instruction, following in itertools.pairwise(instructions):
        name = instruction.opname
        value = instruction.argval
        line = (instruction.positions and instruction.positions.lineno) or 0
        is_constant = name in ("LOAD_CONST", "LOAD_SMALL_INT")
        is_subscript = following.opname.endswith("_SUBSCR") or following.argrepr == "[]"
        if is_used:
            is_used = False
        elif is_constant and is_subscript and type(value) in SCALARS:
            is_used = True
            yield line, "set" if following.opname == "STORE_SUBSCR" else "get", (value,)
        elif is_constant and isinstance(value, CodeType):
            yield line, "code", value
        elif is_constant and type(value) is str:
            yield line, "text", value
        elif name in ("LOAD_ATTR", "STORE_ATTR"):
            yield line, "get" if name == "LOAD_ATTR" else "set", value
        elif name.startswith(("LOAD", "STORE")) and any(scope in name for scope in _SCOPES) and "CLEAR" not in name:
            # Python 3.13 and later combine two instructions, as in STORE_FAST_LOAD_FAST.
            verbs = [word.lower() for word in name.split("_") if word in ("LOAD", "STORE")]
            variables = value if isinstance(value, tuple) else [value]
            yield from ((line, verb, variable) for verb, variable in zip(verbs, variables, strict=False))
        else:
            yield line, "other", None
