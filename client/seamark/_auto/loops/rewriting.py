"""Rewrites the loops of a source file. Their bodies and all line numbers stay, and nothing is written to the disk.

``for x in E`` becomes::

    for x in (
        E
        if hooks.is_compiling() or SITE in hooks.cold or not hooks.enter_loop(SITE)
        else hooks.resume_loop("E") or hooks.before_header()(E)
    ):

So the script's own frame evaluates ``E``, unless the loop is fast-forwarded (see ``headers``). ``while C`` becomes such
a loop without end, whose body begins with ``if not C: break``. ``iter(x)`` and ``next(x)`` become
``hooks.call(iter, x)`` and ``hooks.call(next, x)``, and ``x.__next__()`` becomes ``hooks.call(x.__next__)``. A variable
from which a loop's header or ``islice`` takes items passes through ``hooks.lend``.

A loop that is left alone is still correct, and gets no snapshots of its own.
"""

from __future__ import annotations

import ast
import builtins
import copy
import functools
import re
import warnings
from collections import Counter
from collections.abc import Iterable, Iterator
from types import CodeType
from typing import Any, NamedTuple

from seamark._auto.loops import headers
from seamark._base.shown_paths import shown_path

HOOKS_MODULE, HOOKS = "seamark._auto.loops.loop_hooks", "__seamark__"
NEVER_TRAINING = re.compile(r"forward\w*|__(?!call__|next__)\w+__")
"""Matches the names of functions whose loops are never instrumented."""
OF_TRAINING = re.compile("train|optim|step|epoch|fit|backward|grad|loss", re.IGNORECASE)
MAY_UPDATE = re.compile(r"(^|_)(step|backward|train|training|fit|learn|optimi[sz]e|epoch|(run|one)_(iter|batch))(_|$)")
"""Matches function names that suggest a weight update.

In an installed package, a loop is instrumented if it calls such a function or counts epochs. So is a nested loop over
steps or batches.
"""
PASSING_ON = ("enumerate", "islice", "tqdm", "zip")
"""The functions that pass on the items of their first argument, or with ``zip`` of all, without looking at them."""
_VARIABLES = (ast.Name, ast.Attribute, ast.Subscript)


class Site(NamedTuple):
    """The location of a loop in the source code.

    Attributes:
        name: the loop's module, function and header. It has no line number, so that it survives most edits.
        speaks_of_training: whether an identifier in the loop suggests that it may create an optimizer, or train without
            one.
    """

    name: str
    file: str
    lines: range
    speaks_of_training: bool

    def __str__(self) -> str:
        return f"{_shown_file(self.file)}:{self.lines.start}"


@functools.cache
def _shown_file(file: str) -> str:
    """Names a source file in a message. It is cached, because each start of a loop makes its name."""
    return file.partition("-packages/")[2] or shown_path(file)


def rewritten(
    source: bytes | str | ast.Module, path: str, module: str, *, is_installed: bool = False
) -> tuple[CodeType | None, list[Site]]:
    """Returns the instrumented code of a valid source file or syntax tree, and its loop sites.

    The code is None if the file needs no change.
    """
    with warnings.catch_warnings():
        # Python has shown them already.
        warnings.simplefilter("ignore")
        tree = source if isinstance(source, ast.Module) else ast.parse(source, path)
        rewriter = _Rewriter(path, module, is_installed)
        rewriter.visit(tree)
        if not (rewriter.sites if is_installed else rewriter.has_changed):
            return None, []
        first = next(index for index, node in enumerate(tree.body) if not _has_to_be_first(node, index))
        line = ast.Import([ast.alias(HOOKS_MODULE, HOOKS)])
        tree.body.insert(first, _at(line, tree.body[first]))
        return compile(tree, path, "exec", dont_inherit=True), rewriter.sites


class _Rewriter(ast.NodeTransformer):
    def __init__(self, path: str, module: str, is_installed: bool) -> None:
        self._path, self._scope, self._is_installed = path, [module], is_installed
        self._names = Counter[str]()
        self._is_in_class, self._class_name = False, ""
        self.sites: list[Site] = []
        self.has_changed = False

    def visit_FunctionDef(self, node: ast.FunctionDef) -> ast.AST:
        if _yields_items(node):
            return node
        if NEVER_TRAINING.fullmatch(node.name):
            return self._visit_constructor(node) if node.name == "__init__" else node
        return self._visit_scope(node, is_class=False)

    def _visit_constructor(self, node: ast.FunctionDef) -> ast.AST:
        """Leaves the loops as they are, and hooks ``iter`` and ``next``, with which a prefetcher loads ahead."""
        calls = [each for each in ast.walk(node) if isinstance(each, ast.Call)]
        for call in [each for each in calls if _is_kept_next(each) or _is_iter_of_variable(each)]:
            call.func, call.args = _at(_hook("call"), call), [call.func, *call.args]
            self.has_changed = True
        return node

    def visit_ClassDef(self, node: ast.ClassDef) -> ast.AST:
        outer, self._class_name = self._class_name, node.name
        self._visit_scope(node, is_class=True)
        self._class_name = outer
        return node

    def visit_AsyncFunctionDef(self, node: ast.AsyncFunctionDef) -> ast.AST:
        return node

    def _visit_scope(self, node: ast.FunctionDef | ast.ClassDef, *, is_class: bool) -> ast.AST:
        self._scope.append(node.name)
        outer, self._is_in_class = self._is_in_class, is_class
        self.generic_visit(node)
        self._scope.pop()
        self._is_in_class = outer
        return node

    def visit_Call(self, node: ast.Call) -> ast.AST:
        self.generic_visit(node)
        if _name_of(node.func) == "islice" and node.args and isinstance(node.args[0], _VARIABLES):
            node.args[0], self.has_changed = _lent(node.args[0], ""), True
        first = next(iter(node.args), None)
        is_iter = getattr(node.func, "id", "") == "iter" and not node.keywords
        if not ((is_iter and first is not None) or _is_kept_next(node)) or isinstance(first, ast.Starred):
            return node
        self.has_changed = True
        hooked: ast.AST = _at(ast.Call(_hook("call"), [node.func, *node.args], []), node)
        return hooked

    def visit_For(self, node: ast.For) -> ast.AST:
        # To resume a loop, another function evaluates its header. These would mean something else there.
        is_movable = not _has([node.iter], ast.NamedExpr, ast.YieldFrom)
        is_movable &= {"super", "locals", "vars"}.isdisjoint(_names([node.iter]))
        site = self._site(node, f"for {ast.unparse(node.target)}") if is_movable else None
        if site:
            node.iter = _lent(node.iter, site.name)
        elif is_movable and (_has(node.body, ast.Break) or _has_zip(node.iter)):
            self._lend_without_site(node)
        self.generic_visit(node)
        if site:
            node.iter = _through_hook(site, node.iter, self._class_name)
        return node

    def visit_comprehension(self, node: ast.comprehension) -> ast.AST:
        if _has_zip(node.iter):
            self._lend_without_site(node)
        return self.generic_visit(node)

    def _lend_without_site(self, loop: ast.For | ast.comprehension) -> None:
        """Counts the items of a loop that can't train, because it may take only some of those of an iterator."""
        loop.iter = _lent(loop.iter, "")
        self.has_changed |= HOOKS in _names([loop.iter])

    def visit_While(self, node: ast.While) -> ast.AST:
        site = None if _has(node.orelse, ast.Break, ast.Continue) else self._site(node, "while")
        self.generic_visit(node)
        if site is None:
            return node
        leave = _at(ast.If(ast.UnaryOp(ast.Not(), node.test), [*node.orelse, ast.Break()], []), node.test)
        forever = _through_hook(site, _at(ast.Call(_hook("repeat"), [ast.Tuple([], ast.Load())], []), node.test))
        # An empty tuple as the target adds no variable.
        is_endless = isinstance(node.test, ast.Constant) and node.test.value
        body = node.body if is_endless else [leave, *node.body]
        return ast.copy_location(ast.For(_at(ast.Tuple([], ast.Store()), node.test), forever, body, []), node)

    def _site(self, loop: ast.For | ast.While, head: str) -> Site | None:
        calls = [node.func for part in loop.body for node in ast.walk(part) if isinstance(node, ast.Call)]
        if self._is_in_class or all(hasattr(builtins, getattr(function, "id", "")) for function in calls):
            return None
        counts_steps = re.search("step|batch", head) and any(loop.lineno in outer.lines for outer in self.sites)
        if self._is_installed and not counts_steps and not _may_update(loop, calls):
            return None
        self._names[name := f"{'.'.join(self._scope)}: {head}"] += 1
        name += f" ({self._names[name]})" * (self._names[name] > 1)
        lines = range(loop.lineno, (loop.end_lineno or loop.lineno) + 1)
        self.sites.append(Site(name, self._path, lines, any(map(OF_TRAINING.search, _names([loop])))))
        self.has_changed = True
        return self.sites[-1]


def _may_update(loop: ast.For | ast.While, calls: Iterable[ast.expr]) -> bool:
    called = map(_name_of, calls)
    return any(map(MAY_UPDATE.search, called)) or any("epoch" in name for name in _names([loop]))


def _yields_items(function: ast.FunctionDef) -> bool:
    """Whether ``function`` is a generator of items.

    A generator that only uses ``yield from`` and returns a result is treated as a pausable procedure instead.
    """
    if _has(function.body, ast.Yield):
        return True
    results = (node.value for node in ast.walk(function) if isinstance(node, ast.Return))
    return _has(function.body, ast.YieldFrom) and not any(results)


def _is_kept_next(call: ast.Call) -> bool:
    """Whether ``call`` is ``next`` of a variable. In ``next(model.parameters())``, no iterator outlives the call."""
    if isinstance(call.func, ast.Attribute) and call.func.attr == "__next__":
        return isinstance(call.func.value, _VARIABLES) and not call.args and not call.keywords
    is_next = getattr(call.func, "id", "") == "next" and not call.keywords
    return is_next and bool(call.args) and isinstance(call.args[0], _VARIABLES)


def _lent(iterable: ast.expr, site: str) -> ast.expr:
    """Passes the variables whose items ``iterable`` yields through ``hooks.lend``."""
    if isinstance(iterable, ast.Call) and (name := _name_of(iterable.func)) in PASSING_ON:
        count = len(iterable.args) if name == "zip" else 1
        iterable.args[:count] = [_lent(argument, site) for argument in iterable.args[:count]]
    if not isinstance(iterable, _VARIABLES) or _has([iterable], ast.Call, ast.Lambda, ast.comprehension):
        return iterable
    lent = ast.Call(_hook("lend"), [copy.deepcopy(iterable), ast.Constant(site)], [])
    choice: ast.expr = _at(ast.IfExp(ast.Call(_hook("is_compiling"), [], []), iterable, lent), iterable)
    return choice


def _is_iter_of_variable(call: ast.Call) -> bool:
    is_iter = getattr(call.func, "id", "") == "iter" and not call.keywords
    return is_iter and len(call.args) == 1 and isinstance(call.args[0], _VARIABLES)


def _has_zip(iterable: ast.expr) -> bool:
    return any(isinstance(node, ast.Call) and _name_of(node.func) == "zip" for node in ast.walk(iterable))


def _name_of(function: ast.expr) -> str:
    return getattr(function, "id", "") or getattr(function, "attr", "")


def _through_hook(site: Site, iterable: ast.expr, class_name: str = "") -> ast.expr:
    name = ast.Constant(site.name)
    # The compiler must not see the set: it would guard all of it, and compile again whenever a site turns cold.
    reasons = [
        ast.Call(_hook("is_compiling"), [], []),
        ast.Compare(name, [ast.In()], [_hook("cold")]),
        ast.UnaryOp(ast.Not(), ast.Call(_hook("enter_loop"), [name], [])),
    ]
    resumed = ast.Call(_hook("resume_loop"), headers.arguments_for(iterable, class_name), [])
    begun = ast.Call(ast.Call(_hook("before_header"), [], []), [copy.deepcopy(iterable)], [])
    tracked = ast.BoolOp(ast.Or(), [resumed, begun])
    choice: ast.expr = _at(ast.IfExp(ast.BoolOp(ast.Or(), reasons), iterable, tracked), iterable)
    return choice


def _hook(name: str) -> ast.expr:
    return ast.Attribute(ast.Name(HOOKS, ast.Load()), name, ast.Load())


def _at(new: Any, old: ast.AST) -> Any:
    return ast.fix_missing_locations(ast.copy_location(new, old))


def _has(nodes: Iterable[ast.AST], *kinds: type) -> bool:
    """Whether ``nodes`` contain a node of one of the ``kinds``, ignoring nested functions."""
    return any(
        isinstance(node, kinds) or (not isinstance(node, ast.FunctionDef) and _has(ast.iter_child_nodes(node), *kinds))
        for node in nodes
    )


def _names(nodes: Iterable[ast.AST]) -> Iterator[str]:
    found = (node for part in nodes for node in ast.walk(part))
    return (
        node.id if isinstance(node, ast.Name) else node.attr
        for node in found
        if isinstance(node, ast.Name | ast.Attribute)
    )


def _has_to_be_first(node: ast.stmt, index: int) -> bool:
    is_docstring = index == 0 and isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
    return is_docstring or (isinstance(node, ast.ImportFrom) and node.module == "__future__")
