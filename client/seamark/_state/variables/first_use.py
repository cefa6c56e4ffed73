"""Finds the attributes or variables that code creates together at their first use.

::

    if not self.is_ready:                   # the guard
        self.clips = iter(self.source)      # can't be restored
        self.is_ready = True                # the marker
    return next(self.clips)

With the marker restored, this code would never create ``clips`` again. The values alone don't tell a marker from a
counter or a running statistic, which must be restored. So this module reads the source code. It runs only in a restore,
and only for a value that is missing. Without source code, it finds nothing.
"""

from __future__ import annotations

import ast
import contextlib
import functools
import linecache
import sys
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

REASON = "left as the setup made it, because something that is created with it can't be restored"
MOST_CALLS = 3
"""The number of calls that may lie between a guard and the code that it guards."""


class Guard(NamedTuple):
    """A condition in the source code.

    Attributes:
        tested: the names that it tests for being absent, None, empty, false, 0 or 1.
        computed: the names that it uses in any other way, as in ``loss < self.best``.
        at_zero: the tested names for which it asks whether a count is at its start, as in ``self.calls == 0``.
        holds: whether the guarded code runs if the condition is true.
    """

    tested: frozenset[str]
    computed: frozenset[str] = frozenset()
    at_zero: frozenset[str] = frozenset()
    holds: bool = True


class Use(NamedTuple):
    """A place that assigns or reads a name. The name of an attribute begins with a dot.

    Attributes:
        function: the name of the function around it.
        blocks: the ids of the blocks around it, from the outermost on.
        guards: the conditions in its function that decide whether it runs.
        counts: whether it is an augmented assignment, such as ``+= 1``.
    """

    name: str
    is_store: bool
    line: int
    function: str
    blocks: tuple[int, ...]
    guards: frozenset[Guard]
    counts: bool = False


class FirstUse:
    """The assignments and reads of the attributes of one class, or of the variables of one scope."""

    def __init__(self, uses: Iterable[Use], prefix: str) -> None:
        self._prefix = prefix
        self._stores: dict[str, list[Use]] = defaultdict(list)
        self._loads: dict[str, list[Use]] = defaultdict(list)
        for use in uses:
            (self._stores if use.is_store else self._loads)[use.name].append(use)

    def is_needed(self, name: str) -> bool:
        """Whether the code would read ``name`` without having checked or assigned it."""
        name = self._prefix + name
        guards = (guard for store in self._stores[name] for guard in self._guards(store, frozenset.union))
        of_first_use = {guard for guard in guards if self._markers_in(guard)}
        return not self._is_checked(name) and any(
            not any(_comes_before(store, load) for store in self._stores[name])
            and not any(name in guard.tested or guard in of_first_use for guard in self._guards(load, _common))
            for load in self._loads[name]
        )

    def is_made_if_missing(self, name: str) -> bool:
        """Whether the code assigns ``name`` if it is missing, and that condition has no other purpose."""
        name = self._prefix + name
        guards = (guard for store in self._stores[name] for guard in self._guards(store, frozenset.union))
        return any(name in guard.tested - guard.computed for guard in guards)

    def markers_of(self, name: str) -> set[str]:
        """Returns the names whose values keep the code from assigning ``name`` a second time."""
        found = (self._markers(store) for store in self._stores[self._prefix + name])
        return self._own(set[str]().union(*found))

    def made_with(self, marker: str) -> set[str]:
        """Returns the names that the code assigns while ``marker`` has its first value."""
        stores = [store for found in self._stores.values() for store in found]
        return self._own({store.name for store in stores if self._prefix + marker in self._markers(store)})

    def _own(self, names: set[str]) -> set[str]:
        return {name.removeprefix(".") for name in names if name.startswith(".") == bool(self._prefix)}

    def _is_checked(self, name: str) -> bool:
        return any(
            any(name in guard.tested for guard in self._guards(store, frozenset.union)) and not self._markers(store)
            for store in self._stores[name]
        )

    def _markers(self, store: Use) -> set[str]:
        guards = (guard for guard in self._guards(store, frozenset.union) if store.name not in guard.tested)
        return set[str]().union(*map(self._markers_in, guards))

    def _markers_in(self, guard: Guard) -> set[str]:
        return {name for name in guard.tested - guard.computed if self._is_set_by(name, guard)}

    def _is_set_by(self, name: str, guard: Guard) -> bool:
        """Whether ``name`` changes because the guarded code has run, unlike a switch that other code sets."""
        stores = self._stores.get(name, ())
        # A variable that counts is usually the loop's own step.
        is_counter = name.startswith(".") and any(store.counts for store in stores)
        return (is_counter and guard.holds and name in guard.at_zero) or any(
            guard in self._guards(store, frozenset.union) for store in stores
        )

    def _guards(self, use: Use, joined: Callable[..., frozenset[Guard]], calls: int = MOST_CALLS) -> frozenset[Guard]:
        """Returns the guards of ``use``, and those of the calls of its function as ``joined`` combines them."""
        callers = [*self._loads.get(use.function, ()), *self._loads.get(f".{use.function}", ())] if calls else []
        outer = [self._guards(caller, joined, calls - 1) for caller in callers]
        return use.guards | joined(*outer) if outer else use.guards


_common = frozenset.intersection


def of_class(kind: type) -> FirstUse:
    """Returns the uses of attributes in the methods of ``kind``, and in the functions of its files and the script."""
    owners = {"", *(base.__name__ for base in kind.__mro__)}
    return FirstUse((use for file in files_of(kind) for owner, use in _uses_in(file) if owner in owners), ".")


def files_of(kind: type) -> set[str]:
    """Returns the script's file, and the files that define ``kind`` and its bases, except those of torch."""
    modules = (name for base in kind.__mro__ if (name := str(base.__module__)).partition(".")[0] != "torch")
    return {str(getattr(sys.modules.get(name), "__file__", "")) for name in ("__main__", *modules)}


def of_scope(file: str, function: str | None) -> FirstUse:
    """Returns the uses of the local variables of ``function``, or with None those of the file's global variables."""
    return FirstUse((use for _, use in _uses_in(file) if function in (None, use.function)), "")


def _comes_before(store: Use, load: Use) -> bool:
    is_around = store.function == load.function and load.blocks[: len(store.blocks)] == store.blocks
    return is_around and store.line <= load.line


# --- the source code -------------------------------------------------------------------------------------------


@functools.lru_cache(maxsize=32)
def _uses_in(file: str) -> list[tuple[str, Use]]:
    """Returns each use of a name in a file, with the name of the class around it."""
    with contextlib.suppress(SyntaxError, ValueError, RecursionError):
        tree = ast.parse("".join(linecache.getlines(file)))
        return list(_walk(tree.body, "", Use("", False, 0, "", (), frozenset())))
    return []


def _walk(block: list[ast.stmt], owner: str, place: Use) -> Iterator[tuple[str, Use]]:
    for statement in block:
        if isinstance(statement, ast.ClassDef):
            yield from _walk(statement.body, statement.name, _inside(place, statement.body))
        elif isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef):
            yield from _walk(statement.body, owner, Use("", False, 0, statement.name, (id(statement),), frozenset()))
        elif isinstance(statement, ast.If):
            guard = _guard(statement.test)
            yield from ((owner, use) for use in _names(statement.test, _guarded(place, guard)))
            yield from _walk(statement.body, owner, _inside(_guarded(place, guard), statement.body))
            otherwise = _guarded(place, guard._replace(holds=False))
            yield from _walk(statement.orelse, owner, _inside(otherwise, statement.orelse))
            if isinstance(statement.body[-1], ast.Return | ast.Continue):
                place = otherwise
        elif isinstance(statement, ast.Try):
            yield from _walk_try(statement, owner, place)
        else:
            yield from _walk_other(statement, owner, place)


def _walk_try(statement: ast.Try, owner: str, place: Use) -> Iterator[tuple[str, Use]]:
    caught = {use.name for handler in statement.handlers if handler.type for use in _names(handler.type, place)}
    tried = place
    if caught & {"AttributeError", "NameError"}:
        read = frozenset(use.name for inner in statement.body for use in _names(inner, place) if not use.is_store)
        tried = _guarded(place, Guard(read))
    yield from _walk(statement.body, owner, tried)
    for handler in statement.handlers:
        yield from _walk(handler.body, owner, _inside(tried, handler.body))
    yield from _walk([*statement.orelse, *statement.finalbody], owner, place)


def _walk_other(node: ast.AST, owner: str, place: Use) -> Iterator[tuple[str, Use]]:
    for _, value in ast.iter_fields(node):
        children = value if isinstance(value, list) else [value]
        if children and isinstance(children[0], ast.stmt):
            # The body of a with statement always runs.
            yield from _walk(children, owner, place if isinstance(node, ast.With) else _inside(place, children))
            continue
        for child in children:
            if isinstance(child, ast.match_case):
                yield from _walk_other(child, owner, place)
            elif isinstance(child, ast.AST):
                found = _names(child, place._replace(counts=isinstance(node, ast.AugAssign)))
                yield from ((owner, use) for use in found)


def _inside(place: Use, block: list[ast.stmt]) -> Use:
    return place._replace(blocks=(*place.blocks, id(block)))


def _guarded(place: Use, guard: Guard) -> Use:
    return place._replace(guards=place.guards | {guard})


def _names(expression: ast.AST, place: Use) -> Iterator[Use]:
    for node in ast.walk(expression):
        if isinstance(node, ast.Name | ast.Attribute):
            yield place._replace(name=_name(node), is_store=isinstance(node.ctx, ast.Store), line=node.lineno)


def _name(node: ast.Name | ast.Attribute) -> str:
    return node.id if isinstance(node, ast.Name) else f".{node.attr}"


def _guard(test: ast.expr) -> Guard:
    match test:
        case ast.BoolOp(values=values):
            tested, computed, at_zero, _ = zip(*map(_guard, values), strict=True)
            return Guard(frozenset().union(*tested), frozenset().union(*computed), frozenset().union(*at_zero))
        case (
            ast.UnaryOp(op=ast.Not(), operand=inner)
            | ast.Compare(left=inner, ops=[ast.Eq()], comparators=[ast.Constant(value=None | 0 | 1)])
        ):
            found = _guard(inner)
            return found._replace(at_zero=found.tested - found.at_zero)
        case (
            ast.Call(func=ast.Name(id="len"), args=[inner])
            | ast.Compare(left=inner, ops=[ast.Is() | ast.IsNot()], comparators=[ast.Constant()])
        ):
            return _guard(inner)
        case ast.Name() | ast.Attribute():
            return Guard(frozenset({_name(test)}))
        case (
            ast.Call(func=ast.Name(id="hasattr" | "getattr"), args=[_, ast.Constant(value=str(name)), *_])
            | ast.Compare(left=ast.Constant(value=str(name)), ops=[ast.In() | ast.NotIn()])
        ):
            return Guard(frozenset({f".{name}"}))
    names = (_name(node) for node in ast.walk(test) if isinstance(node, ast.Name | ast.Attribute))
    return Guard(frozenset(), frozenset(names))
