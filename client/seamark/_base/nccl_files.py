"""NCCL's own configuration files."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Mapping
from pathlib import Path


def configured(env: Mapping[str, str]) -> set[str]:
    """The names that NCCL's own configuration files set. An environment variable would override them."""
    found: set[str] = set()
    for path in (env.get("NCCL_CONF_FILE") or Path(env.get("HOME", "/"), ".nccl.conf"), "/etc/nccl.conf"):
        with contextlib.suppress(OSError):
            text = Path(path).read_bytes().decode(errors="replace")
            found |= set(re.findall(r"^\s*(NCCL_\w+)\s*=", text, re.MULTILINE))
    return found
