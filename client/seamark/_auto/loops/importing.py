"""The import hooks that instrument the loops of the user's modules."""

from __future__ import annotations

import ast
import builtins
import contextlib
import importlib.machinery
import inspect
import runpy
import sys
import threading
import warnings
from collections.abc import Iterable
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any

from seamark._auto.loops import loop_hooks, original_code, packages
from seamark._auto.loops.loop_hooks import sites
from seamark._auto.loops.rewriting import HOOKS, rewritten
from seamark._auto.run.script_run import current_run
from seamark._base import kept_sources
from seamark._base.after_import import AfterImport
from seamark._base.patching import patch, replaced
from seamark._base.user_code import HOOKED_FILES, codes_in, has_hooks, is_users_file
from seamark._worker.errors.hook_errors import contained

_replacing_compile = threading.RLock()
_modules: dict[str, str] = {}
"""The module's name for each instrumented file."""


def install() -> None:
    """Installs the import hooks that instrument the user's modules, and installed modules that may train."""
    loader: Any = importlib.machinery.SourceFileLoader
    get_code = loader.get_code

    def get_rewritten_code(loader: Any, fullname: str) -> Any:
        try:
            # Compile the original first, so that Python reports syntax errors and writes the .pyc.
            code = get_code(loader, fullname)
        except SyntaxError as error:
            raise error.with_traceback(None) from None
        if code is None or not (is_users_file(code.co_filename) or packages.may_train(code)):
            return code
        return with_hooks(code, loader.get_data(loader.path), fullname, loader)

    def get_rewritten_script(*arguments: Any) -> Any:
        """Instruments a script for ``runpy.run_path``, whose helper's signature varies between Python versions."""
        found = get_script(*arguments)
        code = found if isinstance(found, CodeType) else found[0]
        with contextlib.suppress(OSError):
            code = with_hooks(code, kept_sources.read(code.co_filename), "__main__")
        return code if isinstance(found, CodeType) else (code, *found[1:])

    get_script = vars(runpy)["_get_code_from_file"]
    patch(loader, "get_code", get_rewritten_code)
    patch(runpy, "_get_code_from_file", get_rewritten_script)
    original_code.install()
    AfterImport("typeguard._decorators", _patch_typeguard).install()


def _patch_typeguard() -> None:
    """``@typechecked`` compiles a function again from its source, which would drop the hooks of its loops."""
    vars(sys.modules["typeguard._decorators"])["compile"] = _compile_with_hooks


def _compile_with_hooks(tree: Any, path: str, *more: Any, **named: Any) -> Any:
    if path in _modules and isinstance(tree, ast.Module):
        with contained():
            new, found = rewritten(tree, path, _modules[path], is_installed=not is_users_file(path))
            sites.update({site.name: site for site in found})
            if new:
                return new
    return compile(tree, path, *more, **named)


def with_hooks(code: CodeType, source: bytes, module: str, loader: Any = None) -> CodeType:
    """Returns instrumented code for a user's file or an installed module that may train, otherwise ``code``.

    ``loader`` is the ``SourceFileLoader`` that has compiled ``code``, if any. Its changes to the source are kept.
    """
    if is_own := is_users_file(path := code.co_filename):
        if run := current_run():
            run.add_source(path, source)
    elif not packages.may_train(code):
        return code
    # The file may have changed meanwhile, or be nested too deeply.
    with contained(), contextlib.suppress(SyntaxError, ValueError, RecursionError):
        if loader is None or _compiles_plainly(loader):
            new, found = (rewritten if is_own else packages.rewritten)(source, path, module)
        elif changed := _compiled_by(loader, source, path, module):
            new, found = rewritten(changed, path, module, is_installed=not is_own)
        else:
            return code
        sites.update({site.name: site for site in found})
        if new:
            if not is_own and (run := current_run()):
                run.sources.add_variables(source)
            original_code.BY_FILE[path] = code
            HOOKED_FILES.add(path)
            _modules[path] = module
            return new
    return code


def follow_loops_of(modules: Iterable[ModuleType]) -> None:
    """Instruments the methods in a framework's imported modules, so that its loop is protected like any package's."""
    for module in modules:
        path = inspect.getfile(module)
        if has_hooks(path):
            continue
        new, found = rewritten(Path(path).read_bytes(), path, module.__name__)
        if new is None:
            continue
        sites.update({site.name: site for site in found})
        vars(module)[HOOKS] = loop_hooks
        HOOKED_FILES.add(path)
        hooked = {_place_of(code): code for code in codes_in(new) if HOOKS in code.co_names}
        members = (each for kind in vars(module).values() if type in type(kind).__mro__ for each in vars(kind).values())
        for method in map(inspect.unwrap, filter(inspect.isfunction, members)):
            if inspect.isfunction(method):
                method.__code__ = hooked.get(_place_of(method.__code__), method.__code__)


def _place_of(code: CodeType) -> tuple[str, str, int]:
    return code.co_filename, code.co_qualname, code.co_firstlineno


def _compiles_plainly(loader: Any) -> bool:
    method = getattr(loader.source_to_code, "__code__", None)
    return method is not None and method.co_filename == "<frozen importlib._bootstrap_external>"


def _compiled_by(loader: Any, source: bytes, path: str, module: str) -> bytes | str | ast.Module | None:
    """Returns the text or syntax tree that another import hook, such as that of typeguard, makes of ``source``.

    Returns None if the hook changes the bytecode too. Then the module has to run without Seamark's hooks.
    """
    compiled, builtin_compile = list[tuple[Any, Any]](), builtins.compile

    def compile_and_record(source: Any, *arguments: Any, **named: Any) -> Any:
        compiled.append((source, result := builtin_compile(source, *arguments, **named)))
        return result

    # A hook may require all arguments that the import system passes.
    arguments = (source, path, module) if sys.version_info >= (3, 15) else (source, path)
    # The loader has shown its warnings already.
    with _replacing_compile, warnings.catch_warnings(action="ignore"), replaced(builtins, compile=compile_and_record):
        code = loader.source_to_code(*arguments)
    return next((given for given, result in compiled if result is code), None)
