"""The import hooks that instrument the loops of the user's modules."""

from __future__ import annotations

import contextlib
import importlib.machinery
import runpy
from itertools import repeat as repeat
from types import CodeType
from typing import Any

from seamark._base.patching import patch
from seamark._base.user_code import HOOKED_FILES, is_users_file
from seamark._worker.hook_errors import contained
from seamark.integrations.own_loops import original_code, packages
from seamark.integrations.own_loops.loop_hooks import sites
from seamark.integrations.own_loops.rewriting import rewritten
from seamark.integrations.runs.run import RUN


def install() -> None:
    """Installs the import hooks that instrument the user's modules, and installed modules that may train."""
    loader: Any = importlib.machinery.SourceFileLoader
    get_code = loader.get_code

    def get_rewritten_code(loader: Any, fullname: str) -> Any:
        try:
            # So Python reports errors, and writes the .pyc file of the plain code.
            code = get_code(loader, fullname)
        except SyntaxError as error:
            raise error.with_traceback(None) from None
        if code is None or not (is_users_file(code.co_filename) or packages.may_train(code)):
            return code
        return with_hooks(code, loader.get_data(loader.path), fullname)

    def get_rewritten_script(*arguments: Any) -> Any:
        """Instruments a script for ``runpy.run_path``, whose helper's signature varies between Python versions."""
        found = get_script(*arguments)
        code = found if isinstance(found, CodeType) else found[0]
        with contextlib.suppress(OSError), open(code.co_filename, "rb") as file:
            code = with_hooks(code, file.read(), "__main__")
        return code if isinstance(found, CodeType) else (code, *found[1:])

    get_script = vars(runpy)["_get_code_from_file"]
    patch(loader, "get_code", get_rewritten_code)
    patch(runpy, "_get_code_from_file", get_rewritten_script)
    original_code.install()


def with_hooks(code: CodeType, source: bytes, module: str) -> CodeType:
    """Returns instrumented code for a user's file or an installed module that may train, otherwise ``code``."""
    if is_own := is_users_file(path := code.co_filename):
        RUN.add_source(path, source)
    elif not packages.may_train(code):
        return code
    # The file may have changed meanwhile, or be nested too deeply.
    with contained(), contextlib.suppress(SyntaxError, ValueError, RecursionError):
        new, found = (rewritten if is_own else packages.rewritten)(source, path, module)
        sites.update({site.name: site for site in found})
        if new:
            original_code.BY_FILE[path] = code
            HOOKED_FILES.add(path)
            return new
    return code
