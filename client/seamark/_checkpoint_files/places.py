"""Manages the hidden temporary directory that holds a checkpoint while it is being written.

A user's files can have any name, including Seamark's, so temporary files are kept apart from them. Seamark *signs* the
directory with a README. It owns all files in a signed directory, and `clean` may remove them.
"""

from __future__ import annotations

import itertools
import os
import re
import stat
from contextlib import suppress
from pathlib import Path

from seamark._checkpoint_files.files import fsync, names_in

NAME = ".seamark-unfinished"
SIGNATURE = "README"
SIGNED = (
    b"Seamark writes checkpoints in this directory until they are complete,\n"
    b"and removes what is left of a save that was killed. Keep no other files here.\n"
)
"""Never change this text: it identifies a directory as Seamark's."""


def places(folder: Path) -> list[Path]:
    """Returns Seamark's signed temporary directories in a checkpoint directory. There is usually one."""
    names = sorted(name for name in names_in(folder) if re.fullmatch(re.escape(NAME) + r"(-\d+)?", name))
    return [folder / name for name in names if _is_signed(folder / name)]


def place_for_saving(folder: Path) -> Path:
    """Returns the signed temporary directory in ``folder``, creating it if needed.

    An unsigned directory with the same name is left alone.
    """
    for number in itertools.count(1):
        place = folder / (NAME if number == 1 else f"{NAME}-{number}")
        if _is_signed(place):
            break
        try:
            place.mkdir()
        except FileExistsError:
            continue
        with suppress(OSError):
            place.chmod(stat.S_IMODE(folder.stat().st_mode))  # other users with write permission save here, too
        _sign(place)
        break
    return place


def _is_signed(place: Path) -> bool:
    try:
        # Don't follow a symbolic link, which may lead to any directory.
        if not stat.S_ISDIR(os.lstat(place).st_mode):
            return False
        with open(place / SIGNATURE, "rb") as file:
            return file.read(len(SIGNED) + 1) == SIGNED
    except OSError:
        return False


def _sign(place: Path) -> None:
    """Write the signature to disk before anything else is written there."""
    signature = place / SIGNATURE
    try:
        with open(signature, "xb") as file:
            file.write(SIGNED)
            file.flush()
            os.fsync(file.fileno())
        fsync(place)
    except BaseException:
        with suppress(OSError):
            signature.unlink(missing_ok=True)
            place.rmdir()
        raise
