"""Persists a daemon's epoch, a counter that increases at each start before any message is answered.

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
"""The upper limit for epochs. An id is an epoch plus 32 bits, and integers in messages have at most 53 bits."""
TRACES = ("jobs", "coordinator.db.backup-1")
"""Names whose presence next to the epoch file shows that the daemon has run before."""
NEW_HEAD_MARGIN = 1_000
"""Margin added to a replacement head's epoch, to cover starts of the lost head that its backups missed."""
YEAR_2020 = 1_577_836_800
TEN_MINUTES = 600


class EpochError(StateError):
    """The epoch file can't be read or written, or has invalid contents."""


def next_epoch(path: Path, above: int = 0) -> int:
    """Writes to disk and returns a new epoch that exceeds both the previous epoch and ``above``.

    Raises:
        EpochError: the file has no valid number, or can't be written.
    """
    epoch = max(highest_known(path), above) + 1
    write_epoch(path, epoch)
    return epoch


def highest_known(path: Path) -> int:
    """Returns the previous epoch, or an upper bound if the file was lost. May raise ``EpochError``."""
    last = last_epoch(path)
    lost = last == 0 and any((path.parent / name).exists() for name in TRACES)
    return _after_lost_file() if lost else last


def write_epoch(path: Path, epoch: int) -> None:
    """Writes ``epoch`` to the epoch file.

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
            f"{path} has {text!r} instead of the daemon's start count (epoch). If another program uses the file, give "
            "Seamark another directory; else write a number that is higher than any epoch in the logs and below "
            f"{HIGHEST}, so that no quorum id is used twice"
        )
    return int(found[1])


def epoch_of_new_head(known: int) -> int:
    """Returns an epoch above any that a lost head's daemons used. ``known`` is their highest recorded epoch."""
    return max(known, _after_lost_file()) + NEW_HEAD_MARGIN


def _after_lost_file() -> int:
    """An epoch that is higher than any in the lost file: one for each ten minutes since 2020.

    Peers ignore a daemon with a lower epoch than they know.
    """
    return max(0, int(time.time()) - YEAR_2020) // TEN_MINUTES
