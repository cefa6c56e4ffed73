"""The text of the systemd unit that starts a host's daemons at boot, from ``conf/systemd/seamark.service``."""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path

from seamark.default_addresses import SESSION_DIRECTORIES
from seamarkd.config.slots import AMD_VARIABLES, NVIDIA_VARIABLES, ORDER_VARIABLE

VARIABLES = (
    "HOME",
    "PATH",
    "LD_LIBRARY_PATH",
    "XDG_RUNTIME_DIR",
    "XDG_STATE_HOME",
    *NVIDIA_VARIABLES,
    *AMD_VARIABLES,
    ORDER_VARIABLE,
)
"""By these the daemons find their directories, programs and GPUs. systemd does not know those of a login."""


def unit_text(template: str, command: Path, settings: Path, environ: Mapping[str, str], *, system: bool) -> str:
    """The unit.

    Args:
        template: its text, with the names of what is missing between two @.
        command: the path of ``seamark``.
        settings: this host's settings file. Several hosts may share a user's unit; %H is the host's name in it.
        environ: the environment of a login.
        system: whether it is for the system's manager, not for that of a user.
    """
    kept = {name: environ[name] for name in VARIABLES if environ.get(name)}
    if Path(kept.get("XDG_RUNTIME_DIR", "/")).is_relative_to(SESSION_DIRECTORIES):
        del kept["XDG_RUNTIME_DIR"]
    values = {
        "SEAMARK": quoted(str(command)).replace("$", "$$"),
        "SETTINGS": f"{_percent(str(settings.parent))}/%H.toml",
        "ENVIRONMENT": "\n".join(f"Environment={quoted(f'{name}={value}')}" for name, value in kept.items()),
        "TARGET": "multi-user.target" if system else "default.target",
    }
    return re.sub("@([A-Z]+)@", lambda found: values[found[1]], template)


def quoted(text: str) -> str:
    """A word as systemd.syntax(7) has it."""
    escaped = _percent(text).replace("\\", "\\\\").replace('"', '\\"')
    return f'"{escaped}"' if re.search(r"[^\w@%+=:,./-]", escaped) else escaped


def _percent(text: str) -> str:
    return text.replace("%", "%%")
