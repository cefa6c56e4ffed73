"""Finds out what the command's output can show."""

from __future__ import annotations

import os
from collections.abc import Mapping

STDERR = 2


def is_notebook(environ: Mapping[str, str]) -> bool:
    """Whether a notebook's cell has started this command.

    Jupyter gives its kernels the first variable. A kernel that an editor has started has only the second one.
    """
    return "JPY_PARENT_PID" in environ or environ.get("MPLBACKEND", "").endswith("backend_inline")


def can_redraw() -> bool:
    """Whether stderr can show a status line. A notebook gives a command a terminal, but can't erase a line."""
    return os.isatty(STDERR) and not is_notebook(os.environ)
