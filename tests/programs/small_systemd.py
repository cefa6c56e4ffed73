#!/usr/bin/env python3
"""``systemctl`` on the hosts of booting_hosts.py, where systemd can't run: it knows one unit, ``seamark.service``."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
from pathlib import Path

UNIT = Path("/etc/systemd/system/seamark.service")
ENABLED = UNIT.with_name("enabled")
ACTIVE = Path("/run/active")


def words(key: str) -> list[list[str]]:
    """The values of all lines of the unit with this key."""
    lines = UNIT.read_text().replace("%%", "%").replace("%H", os.uname().nodename).splitlines()
    return [shlex.split(line.partition("=")[2]) for line in lines if line.startswith(f"{key}=")]


def run(key: str) -> int:
    """Runs a command of the unit, in the unit's environment alone."""
    env = dict(word.split("=", 1) for line in words("Environment") for word in line)
    return subprocess.run(words(key)[0], env=env, check=False).returncode


match sys.argv[1:]:
    case ["enable", _]:
        ENABLED.touch()
    case ["disable", *options]:
        ENABLED.unlink(missing_ok=True)
        if "--now" in options and ACTIVE.exists():
            run("ExecStop")
            ACTIVE.unlink()
    case ["is-active", *_]:
        sys.exit(not ACTIVE.exists())
    case ["reload-or-restart", _]:
        if run("ExecReload" if ACTIVE.exists() else "ExecStart"):
            sys.exit("it failed")
        ACTIVE.touch()
    case ["poweroff"]:
        sys.exit(run("ExecStop"))
    case ["boot"] if ENABLED.exists():  # what systemd does by itself
        assert Path(words("ConditionPathExists")[0][0]).exists()
        while run("ExecStart"):
            pass
        ACTIVE.touch()
