"""Statically analyzes the script's loop, to find state that a restart loses because no tracked object holds it."""

from __future__ import annotations

import ast
import contextlib
import functools
import inspect
import linecache
import logging
import random
import re
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from types import FunctionType, MethodType
from typing import Any

import numpy as np
import torch

from seamark._base.user_code import is_users_function
from seamark._torch.modules import SUBMODULES, has_reducer, name_of_wrapped

log = logging.getLogger("seamark.live")

CHANGING_METHODS = frozenset({"append", "appendleft", "extend", "add", "update", "pop", "popleft", "setdefault"})
WRITING_METHODS = frozenset({"write", "writelines", "writerow", "writerows"})
LOGGING = re.compile(r"print|info|debug|warning|write|flush|log(_\w+)?|add_scalars?|set_(postfix|description)\w*")
CONTAINERS = (list, dict, set, deque, torch.Tensor, np.ndarray)
CHANGED_BY_USE = (Iterator, torch.Generator, random.Random, np.random.Generator, np.random.RandomState)
CLOCKS = frozenset({"time", "perf_counter", "monotonic", "process_time", "now", "time_ns", "perf_counter_ns"})

Variables = Mapping[str, Any]


class ForStatement:
    """The parsed ``for`` statement of a training loop.

    If the source is unavailable, the loop is assumed to have code after its commit and to be able to exit early.

    Args:
        file: the path of the source file.
        line: a line number within the ``for`` header.
    """

    def __init__(self, file: str, line: int) -> None:
        nodes = _nodes_in(file)
        loops = (
            node for node in nodes if isinstance(node, ast.For) and node.lineno <= line <= (node.iter.end_lineno or 0)
        )
        self._loop = next(loops, None)
        functions = [node for node in nodes if isinstance(node, ast.FunctionDef) and node.lineno <= line]
        # ast.walk yields outer functions before nested ones.
        innermost = [definition for definition in functions if line <= (definition.end_lineno or 0)][-1:]
        self._before = [node for loop in innermost for node in ast.walk(loop) if getattr(node, "lineno", line) < line]

    @property
    def has_code_after_commit(self) -> bool:
        """Whether a step may do something after its commit."""
        return self._loop is None or not _ends_with_commit(self._loop.body)

    @property
    def depends_on_enumerate(self) -> bool:
        """Whether the header counts with ``enumerate`` from a constant, and the body does more than log the count."""
        if self._loop is None:
            return False
        calls = [node for node in ast.walk(self._loop.iter) if isinstance(node, ast.Call)]
        starts = [
            [*call.args[1:], *(each.value for each in call.keywords)] for call in calls if _name_of(call) == "enumerate"
        ]
        if not any(all(isinstance(node, ast.Constant) for node in start) for start in starts):
            return False
        count = self._loop.target.elts[0] if isinstance(self._loop.target, ast.Tuple) else None
        return not isinstance(count, ast.Name) or any(_reads(statement, count.id) for statement in self._loop.body)

    @property
    def may_be_left_early(self) -> bool:
        """Whether the loop may exit before its last step, through ``break`` or ``return``."""
        return self._loop is None or any(isinstance(node, ast.Break | ast.Return) for node in ast.walk(self._loop))

    @property
    def setup_asks_for_step(self) -> bool:
        """Whether the code before the loop depends on the step, as in ``if live.step == 0``."""
        tests = (node for branch in self._before if isinstance(branch, ast.If) for node in ast.walk(branch.test))
        return any(isinstance(node, ast.Attribute) and node.attr == "step" for node in tests)

    def effects(self, variables: Variables, is_restored: Callable[[object], bool]) -> Effects:
        """Returns the side effects of the loop body, including the user functions that it calls.

        Args:
            variables: the enclosing function's variables at the start of the loop.
            is_restored: returns whether Seamark restores the contents of an object.
        """
        effects = Effects(is_restored)
        try:
            effects.read([self._loop.target, *self._loop.body] if self._loop else [], variables, outer={})
        except Exception:
            # The script's objects may be anything, and a warning must not end the training.
            log.debug("the loop could not be read to its end", exc_info=True)
        return effects


class Effects:
    """The side effects of a loop body that outlast one step.

    Attributes:
        carried: the variables and attributes that get a value in one step and keep it for another.
        uses_iterator: whether a carried variable is an iterator.
        writes_files: whether a step writes lines to a file.
    """

    def __init__(self, is_restored: Callable[[object], bool]) -> None:
        self.carried: list[str] = []
        self.writes_files = self.uses_iterator = False
        self._deciding: set[str] = set()
        """The dotted names that appear in ``if`` and ``while`` conditions."""
        self._timers: set[str] = set()
        """The dotted names that receive a clock reading."""
        self._is_restored = is_restored
        self._followed: set[tuple[object, ...]] = set()

    def worth_naming(self) -> list[str]:
        """Returns one name per object in `carried`, excluding timers. Names used in conditions come first."""
        by_object: dict[str, list[str]] = {}
        for name in self.carried:
            owner = name.rpartition(".")[0]
            by_object.setdefault(name if owner in ("", "self") or name.endswith(")") else owner, []).append(name)
        names = [found[0] if len(found) == 1 else owner for owner, found in by_object.items()]
        kept = [name for name in names if not _begins_with(name, self._timers)]
        return sorted(kept, key=lambda name: not _begins_with(name, self._deciding))

    def _note_roles(self, node: ast.AST, outer: Mapping[str, str]) -> None:
        def names(*parts: ast.AST) -> set[str]:
            found = (ast.unparse(name).partition(".") for name in _names_in(parts))
            return {outer.get(root, root) + dot + rest for root, dot, rest in found}

        def reads_clock(*parts: ast.AST) -> bool:
            calls = (call for part in parts for call in ast.walk(part) if isinstance(call, ast.Call))
            return any(ast.unparse(call.func).rpartition(".")[2] in CLOCKS for call in calls)

        if isinstance(node, ast.If | ast.IfExp | ast.While):
            self._deciding |= names(node.test)
        elif isinstance(node, ast.Assign | ast.AugAssign) and reads_clock(node.value):
            self._timers |= names(*(node.targets if isinstance(node, ast.Assign) else [node.target]))
        elif isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and reads_clock(*node.args):
            self._timers |= names(node.func.value)

    def read(self, body: list[Any], variables: Variables, *, outer: Mapping[str, str], is_loop: bool = True) -> None:
        """Analyzes the body of the loop or of a called function, and records its side effects.

        Args:
            body: the statements.
            variables: the variables in scope, with their values before the first step.
            outer: maps the function's parameter names to the names of the arguments in the loop.
            is_loop: whether an assigned name outlives these statements without ``global`` or ``nonlocal``.
        """
        nodes = list(_in_order(body))
        declared = {name for node, _ in nodes if isinstance(node, ast.Global | ast.Nonlocal) for name in node.names}
        fresh: set[str] = set()
        """The names that each step sets before it reads them."""
        seen: set[str] = set()
        for node, is_certain in nodes:
            self._note_roles(node, outer)
            if isinstance(node, ast.Call):
                self._follow(node, {name: value for name, value in variables.items() if name not in fresh}, outer)
            if not isinstance(node, ast.Name | ast.Attribute | ast.Subscript):
                continue
            is_set = isinstance(node.ctx, ast.Store)
            is_filled = is_set if isinstance(node, ast.Subscript) else getattr(node, "attr", "") in CHANGING_METHODS
            name = ast.unparse(getattr(node, "value", node) if is_filled else node).partition("[")[0]
            root, dot, _ = name.partition(".")
            if is_set and not is_filled and name not in seen and (is_certain or not (is_loop or dot or declared)):
                fresh.add(name)
            seen.add(name)
            path = _objects_along(name, variables)
            if (
                not path
                or getattr(node, "attr", "") == "grad"
                or {root, name} & fresh
                or any(map(self._is_restored, path[:-1]))
            ):
                continue
            if is_set and not is_filled:
                # Rewrapping the same model in DDP, e.g. after unfreezing layers, adds no state.
                is_carried = (is_loop or bool(dot) or name in declared) and not has_reducer(path[-1])
            else:
                # A file is an iterator too, but one that the loop writes to carries nothing.
                is_used_up = isinstance(path[-1], CHANGED_BY_USE) and not hasattr(path[-1], "write")
                is_changed = is_used_up or (is_filled and isinstance(path[-1], CONTAINERS))
                is_carried = is_changed and not self._is_restored(path[-1])
                self.uses_iterator |= is_carried and isinstance(path[-1], Iterator)
            rest = (ast.unparse(node) if is_set and not is_filled else name).removeprefix(root)
            if is_carried and (shown := outer.get(root, root) + rest) not in self.carried:
                self.carried.append(shown)

    def _follow(self, call: ast.Call, variables: Variables, outer: Mapping[str, str]) -> None:
        """Records the side effects of a call, and analyzes the callee if it is user code."""
        name = ast.unparse(call.func)
        owner, _, method = name.rpartition(".")
        to_file = name == "print" and any(
            keyword.arg == "file" and "std" not in ast.unparse(keyword) for keyword in call.keywords
        )
        is_stream = owner.endswith(("stdout", "stderr", "tqdm", "bar"))
        self.writes_files |= to_file or (method in WRITING_METHODS and not is_stream)
        if method.startswith("register_") and method.endswith("hook") and f"{name}()" not in self.carried:
            self.carried.append(f"{name}()")
        # A commit calls the functions in its arguments, also those in a list or a condition.
        for update in _names_in(call.args) if _is_commit(call) else ():
            self._follow(ast.Call(update, [], []), variables, outer)
        function, bound = _callee(name, variables)
        if (
            function is None
            or (key := (function.__code__, *map(id, _objects_along(bound, variables)))) in self._followed
        ):
            return
        self._followed.add(key)
        code = function.__code__
        given = ([bound] if bound else []) + [ast.unparse(argument) for argument in call.args]
        texts = dict(zip(code.co_varnames[: code.co_argcount], given, strict=False))
        texts |= {keyword.arg: ast.unparse(keyword.value) for keyword in call.keywords if keyword.arg}
        inner = {name: value for name, value in function.__globals__.items() if name in code.co_names}
        for variable, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            with contextlib.suppress(ValueError):  # the variable has no value yet
                inner[variable] = cell.cell_contents
        names = {}
        for parameter, text in texts.items():
            if path := _objects_along(text, variables):
                root, dot, rest = text.partition(".")
                inner[parameter], names[parameter] = path[-1], outer.get(root, root) + dot + rest
        for definition in definitions_of(function):
            self.read(definition.body, inner, outer=names, is_loop=False)


def definitions_of(function: FunctionType) -> Iterator[ast.FunctionDef]:
    """Yields the ``def`` statement of ``function``, if its source file still contains it."""
    code = function.__code__
    for node in (candidate for candidate in _nodes_in(code.co_filename) if isinstance(candidate, ast.FunctionDef)):
        if min([node.lineno, *(decorator.lineno for decorator in node.decorator_list)]) == code.co_firstlineno:
            yield node


@functools.cache
def _nodes_in(file: str) -> list[ast.AST]:
    try:
        return list(ast.walk(ast.parse("".join(linecache.getlines(file)))))
    except (SyntaxError, ValueError):  # the file was edited while the job ran
        return []


def _callee(name: str, variables: Variables) -> tuple[FunctionType | None, str]:
    """Resolves a called name to a user function and the name of its ``self``. Returns (None, "") for library code."""
    owner, _, method = name.rpartition(".")
    if path := _objects_along(name, variables):
        found, owner = path[-1], ""
        if not isinstance(found, FunctionType | MethodType):
            # DDP and torch.compile delegate to the wrapped module.
            inside = name_of_wrapped(found)
            entry = "forward" if isinstance(found, torch.nn.Module) else "__call__"
            return _callee(f"{name}.{inside or entry}", variables)
    else:
        path = _objects_along(owner, variables)
        found = inspect.getattr_static(type(path[-1]), method, None) if path else None
    found = inspect.unwrap(found) if isinstance(found, FunctionType) else None
    return (found, owner) if is_users_function(found) else (None, "")


def _begins_with(name: str, beginnings: set[str]) -> bool:
    return any(
        f"{name}.".startswith((f"{begin}.", f"{begin}[")) or begin.startswith(f"{name}.") for begin in beginnings
    )


def _name_of(call: ast.Call) -> str:
    return getattr(call.func, "id", None) or getattr(call.func, "attr", "")


def _only_logs(node: ast.AST) -> bool:
    if isinstance(node, ast.If):
        return all(map(_only_logs, [*node.body, *node.orelse]))
    return (
        isinstance(node, ast.Expr)
        and isinstance(node.value, ast.Call)
        and bool(LOGGING.fullmatch(_name_of(node.value)))
    )


def _reads(node: ast.AST, name: str) -> bool:
    """Whether code reads a variable for another purpose than to log."""
    if isinstance(node, ast.Name):
        return node.id == name
    return not _only_logs(node) and any(_reads(child, name) for child in ast.iter_child_nodes(node))


def _ends_with_commit(body: list[ast.stmt]) -> bool:
    last = body[-1]
    if isinstance(last, ast.If):
        is_earlier = any(_is_commit(node) for statement in body[:-1] for node in ast.walk(statement))
        return not is_earlier and all(_ends_with_commit(branch) for branch in (last.body, last.orelse) if branch)
    return isinstance(last, ast.Expr) and _is_commit(last.value)


def _names_in(nodes: Iterable[ast.AST]) -> Iterator[ast.expr]:
    """Yields the full dotted names in ``nodes``: ``meter.update``, but not ``meter``.

    Lambdas are skipped, because their calls are explicit and are analyzed separately.
    """
    for node in nodes:
        if isinstance(node, ast.Name | ast.Attribute):
            yield node
        elif not isinstance(node, ast.Lambda):
            yield from _names_in(ast.iter_child_nodes(node))


def _is_commit(node: ast.AST) -> bool:
    return isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr == "commit"


def _in_order(nodes: Iterable[ast.AST], is_certain: bool = True) -> Iterator[tuple[ast.AST, bool]]:
    """Yields AST nodes in evaluation order, each with a flag that is True outside of any ``if`` statement."""
    for node in nodes:
        children = list(ast.iter_child_nodes(node))
        if isinstance(node, ast.AugAssign):
            children.insert(0, ast.parse(ast.unparse(node.target), mode="eval").body)
        elif isinstance(node, ast.Assign | ast.AnnAssign | ast.NamedExpr):
            children.reverse()
        elif isinstance(node, ast.ListComp | ast.SetComp | ast.DictComp | ast.GeneratorExp):
            # The variables of a comprehension are local to it.
            yield from ((child, True) for child, _ in _in_order(node.generators))
            children = [child for child in children if not isinstance(child, ast.comprehension)]
        elif isinstance(node, ast.For):
            yield node.target, True
        yield from _in_order(children, is_certain and not isinstance(node, ast.If))
        yield node, is_certain


def _objects_along(name: str, variables: Variables) -> list[Any]:
    """Returns the object for each component of a dotted name such as ``self.best``, without running user code.

    The list is empty if the name can't be resolved.
    """
    path: list[Any] = []
    for part in name.split("."):
        if part not in variables:
            return []
        path.append(variables[part])
        own = getattr(path[-1], "__dict__", {})
        # A value in the class is the default of an attribute that the loop may set later.
        of_classes = (item for kind in type(path[-1]).__mro__[::-1] for item in vars(kind).items())
        defaults = {name: value for name, value in of_classes if isinstance(value, int | float | str | None)}
        # Modules and live states keep what looks like their attributes elsewhere.
        layers = own.get(SUBMODULES, {}) if isinstance(path[-1], torch.nn.Module) else {}
        variables = {**defaults, **layers, **getattr(own.get("state"), "objects", {}), **own}
    return path
