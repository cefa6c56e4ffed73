"""Removes a directory that living processes use, as a cleaner of /tmp does."""

from __future__ import annotations

import errno
import os
from pathlib import Path


def remove_in_use(directory: Path | str) -> None:
    """Removes all that is in the directory now, and the directory. What a process creates meanwhile may stay.

    ``shutil.rmtree`` fails if a process creates or deletes a file at the same time. To repeat it would also remove what
    a daemon has repaired, and so be a second fault.
    """
    assert os.path.isdir(directory), f"there is no directory {directory}"
    for parent, directories, files in os.walk(directory, topdown=False):
        links = [name for name in directories if Path(parent, name).is_symlink()]
        for name in (*files, *links):
            Path(parent, name).unlink(missing_ok=True)
        try:
            os.rmdir(parent)
        except OSError as error:
            if error.errno not in (errno.ENOENT, errno.ENOTEMPTY):
                raise
