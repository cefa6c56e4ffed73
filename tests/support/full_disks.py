"""Small file systems that a test fills while a job uses them."""

from __future__ import annotations

import errno
import itertools
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from support.suite import small_disk


@dataclass
class Disk:
    """A file system that commands with ``prefix`` have at ``place``, and that the test reaches at ``view``."""

    place: Path
    view: Path
    prefix: tuple[str, ...]

    def fill(self, *, inodes: bool = False) -> None:
        """Takes all blocks. With ``inodes``, no file or directory can be created either, as on a full ext4."""
        (filling := self.view / "filling").mkdir(exist_ok=True)
        with _until_full(), (filling / "blocks").open("ab", buffering=0) as file:
            while True:
                file.write(bytes(1 << 20))
        with _until_full():
            for number in itertools.count() if inodes else ():
                (filling / str(number)).touch()

    def free(self) -> None:
        """Gives back what `fill` has taken."""
        shutil.rmtree(self.view / "filling")


@contextmanager
def disk_of(place: Path, size: str) -> Iterator[Disk]:
    """A tmpfs of this size in a mount namespace of its own."""
    with small_disk(place, f"{size},nr_inodes=2000,mode=700") as (holder, prefix):
        yield Disk(place, Path(f"/proc/{holder}/root{place}"), prefix)


@contextmanager
def _until_full() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        assert error.errno == errno.ENOSPC
