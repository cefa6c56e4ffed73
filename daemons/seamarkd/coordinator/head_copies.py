"""Writes one copy of the database: ``python -m seamarkd.coordinator.head_copies BACKUP DIRECTORY NAME``.

A running coordinator starts it also after an upgrade has replaced its files. So the name of this module, its arguments
and its way to report an error must stay as they were in 0.2.0.
"""

from __future__ import annotations

import sys
from pathlib import Path

from seamarkd.coordinator.storage.head_copies import write


def main(backup: str, directory: str, name: str) -> int:
    """Copies a database backup to ``directory`` and returns the exit code. Errors go to the last line of stderr."""
    try:
        write(Path(backup), Path(directory), name)
    except OSError as error:
        print(f"{error.filename or directory}: {error.strerror}" if error.strerror else error, file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
