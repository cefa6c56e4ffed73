"""Loads a script into ``__main__`` as ``python script.py`` does: for workers, launched programs and verification."""

from __future__ import annotations

import importlib.machinery
import os
import sys
from collections.abc import Callable
from types import CodeType


def load(path: str, source: bytes, rewrite: Callable[[CodeType, bytes, str], CodeType] | None) -> CodeType:
    """Prepares ``__main__`` and ``sys.path`` for a script, and returns its code.

    The caller executes the code. A frame of this module must not stay on the stack: the fork server loads the module
    from outside the job's copy of Seamark, so the frame could be mistaken for the user's.

    Args:
        path: the absolute path of the script.
        source: its content.
        rewrite: adds the hooks of ``--auto-resume``, given the code, the source and the name of the module.
    """
    if not sys.flags.safe_path:
        sys.path.insert(0, os.path.dirname(os.path.realpath(path)))
    main = vars(sys.modules["__main__"])
    main.update(__file__=path, __loader__=importlib.machinery.SourceFileLoader("__main__", path))
    if sys.version_info < (3, 15):
        main["__cached__"] = None
    code = compile(source, path, "exec", dont_inherit=True)
    return rewrite(code, source, "__main__") if rewrite else code
