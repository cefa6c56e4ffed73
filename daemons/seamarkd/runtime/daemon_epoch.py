"""The epoch of a daemon: a number in a file that rises with each start, before the daemon answers its first message.

A higher epoch tells peers that the daemon is a new process. Ids that contain the epoch are never used twice.
"""

from __future__ import annotations

import re
import time
from pathlib import Path

from seamark._base.files import PRIVATE, write
from seamarkd.errors import StateError

CONTENT = re.compile(rb"\s*0*([1-9][0-9]{0,6})\s*")
HIGHEST = (1 << 21) - 1
"""Ids consist of an epoch and 32 bits, and numbers in messages have at most 53 bits."""
TRACES = ("jobs", "coordinator.db.backup-1")
"""If one of these is beside the file, the daemon has run before."""
NEW_HEAD_MARGIN = 1_000
"""Starts of a lost head that its copies may not know of."""
YEAR_2020 = 1_577_836_800
TEN_MINUTES = 600


class EpochError(StateError):
    """The file can't be used."""


def next_epoch(path: Path, above: int = 0) -> int:
    """The epoch of this start: higher than the last, and than ``above``. It is on disk when this returns.

    Raises:
        EpochError: the file has no valid number, or can't be written.
    """
    epoch = max(highest_known(path), above) + 1
    write_epoch(path, epoch)
    return epoch


def highest_known(path: Path) -> int:
    """The epoch of the last start. If the file was lost, a number that is not lower. Raises as ``last_epoch``."""
    last = last_epoch(path)
    lost = last == 0 and any((path.parent / name).exists() for name in TRACES)
    return _after_lost_file() if lost else last


def write_epoch(path: Path, epoch: int) -> None:
    """Puts the epoch on the disk.

    Raises:
        EpochError: the file can't be written.
    """
    try:
        write(path, f"{epoch}\n".encode(), mode=PRIVATE)
    except OSError as error:
        raise EpochError(f"can't write {path}: {error.strerror}") from error


def last_epoch(path: Path) -> int:
    """The epoch of the last start; 0 if there is no file.

    Raises:
        EpochError: the file has no valid number, or can't be read.
    """
    try:
        content = path.read_bytes()
    except FileNotFoundError:
        return 0
    except OSError as error:
        raise EpochError(f"{path}: {error}") from error
    found = CONTENT.fullmatch(content)
    if found is None or int(found[1]) >= HIGHEST:
        text = content[:20].decode(errors="replace")
        raise EpochError(
            f"{path} has {text!r} instead of the number of the last start. If another program uses the file, give "
            "Seamark another directory; else write a number that is higher than any epoch in the logs and below "
            f"{HIGHEST}, so that no quorum id is used twice"
        )
    return int(found[1])


def epoch_of_new_head(known: int) -> int:
    """An epoch above those of a lost head's daemons. ``known`` is the highest that anything tells of them."""
    return max(known, _after_lost_file()) + NEW_HEAD_MARGIN


def _after_lost_file() -> int:
    """An epoch that is higher than any in the lost file: one for each ten minutes since 2020.

    Peers ignore a daemon with a lower epoch than they know.
    """
    return max(0, int(time.time()) - YEAR_2020) // TEN_MINUTES
