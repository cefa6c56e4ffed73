"""Finds files of other programs that supervisord would overwrite, rename or remove.

supervisord does not check that. Its own log names Seamark's programs; if that log is in a directory, the programs' logs
there are Seamark's, too.
"""

from __future__ import annotations

import re
import stat
from collections.abc import Iterable
from pathlib import Path

from seamarkd.cli.suite.supervisor import SOCKET

CHECKED_BYTES = 1 << 16
LOG = "supervisord.log"
PROGRAMS = re.compile(
    rb"programs/(lighthouse|coordinator|agent|web)\.conf|(: '|success: )(lighthouse|coordinator|agent-\d+|web)"
)
ROTATED = 5
"""Number of rotated logs. supervisord renames a full log to NAME.1, NAME.1 to NAME.2, and deletes the oldest."""


def foreign_files(run: Path, logs: Path, programs: Iterable[str]) -> list[Path]:
    """Files of other programs in the run and log directories, with names that supervisord would use."""
    socket, pid_file = run / SOCKET, run / "supervisord.pid"
    found = [socket] if socket.exists() and not stat.S_ISSOCK(socket.stat().st_mode) else []
    if _beginning(pid_file).strip(b"0123456789\n"):
        found.append(pid_file)
    if not PROGRAMS.search(_beginning(logs / LOG)):
        names = [LOG, *(f"{program}.log" for program in programs)]
        numbered = [f"{name}.{number}" for name in names for number in range(1, ROTATED + 1)]
        found += [logs / name for name in (*names, *numbered) if _beginning(logs / name)]
    return found


def _beginning(file: Path) -> bytes:
    if not file.is_file():
        return b""
    with file.open("rb") as opened:
        return opened.read(CHECKED_BYTES)
