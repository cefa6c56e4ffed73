"""Locates and formats the per-host settings file that ``seamark up --save`` writes.

It is named after the host, because several hosts may share a home directory. It belongs to one user, so it changes no
other user's cluster.
"""

from __future__ import annotations

import json
import os
import socket
from collections.abc import Mapping
from itertools import groupby
from pathlib import Path

DIRECTORY = ".config/seamark/hosts"
"""The directory of the per-host settings files, relative to the home directory."""


def host_file(environ: Mapping[str, str]) -> Path | None:
    """The path of this host's file, whether it exists or not; None without a home directory."""
    home = environ.get("HOME")
    return Path(home, DIRECTORY, f"{socket.gethostname()}.toml") if home else None


def is_own(path: Path) -> bool:
    """Whether the file exists and belongs to this user. Under ``sudo``, HOME may be another user's directory."""
    try:
        return path.stat().st_uid == os.geteuid()
    except OSError:
        return False


def as_toml(values: Mapping[str, object]) -> str:
    """The text of a settings file with these values, by ``section.name``."""
    # JSON writes texts, numbers, booleans and lists of texts as TOML does.
    sections = groupby(values.items(), lambda item: item[0].partition(".")[0])
    return "\n".join(
        f"[{section}]\n"
        + "".join(f"{key.partition('.')[2]} = {json.dumps(value, ensure_ascii=False)}\n" for key, value in items)
        for section, items in sections
    )
