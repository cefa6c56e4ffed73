"""Samples the data files that a script reads, to tell whether another job trains on the same data.

A sample depends only on a file's content, so a fresh copy has the same one. Its cost is bounded however large or many
the files are.
"""

from __future__ import annotations

import contextlib
import io
import os
import re
import stat
import zlib
from collections.abc import Callable, Iterable, Mapping

import msgspec

from seamark._base.source_files import STANDARD_LIBRARY

BLOCK, BLOCKS = 1 << 16, 256
"""The size of a sampled block, and how many blocks all files share."""
MOST_OF_A_SUFFIX, MOST_SUFFIXES = 16, 8
"""The limits on sampled files. Each suffix has its own, so that a million images don't displace their labels."""
TABLES = (".csv", ".tsv", ".jsonl", ".npy", ".npz", ".pt", ".pth", ".pkl", ".bin", ".parquet", ".h5", ".safetensors")
"""The suffixes of files that are data at any size."""
NO_DATA = (
    ".py", ".pyc", ".ipynb", ".sh", ".sbatch", ".so", ".c", ".cc", ".cpp", ".cu", ".h", ".md", ".rst", ".log", ".out",
    ".err", ".pem", ".crt", ".key", ".lock", ".yaml", ".yml", ".toml", ".ini", ".cfg", ".conf", ".gin",
)  # fmt: skip
SMALLEST_TEXT, SMALLEST_OTHER, LARGEST_CONFIGURATION = 64, 4_096, 1 << 18
NO_INPUT = re.compile(r"^/(dev/(?!shm/)|(proc|sys|etc|usr|run|var/(run|spool))/)|-packages/|/[._]\w|(?i:cache)")
"""Matches the files of the system, of packages and of Seamark, hidden files, and caches."""
OF_THE_JOB = re.compile(r"(?i)host|node|secret|requirements|(\b|_)(id|key|token)\b")
"""Matches the names of text files that describe an allocation or an installation."""


class FileSample(msgspec.Struct, array_like=True, frozen=True):
    """A checksum of ``blocks`` evenly spaced blocks in the first ``size`` bytes of a file. It is a stored format.

    Attributes:
        is_listed: whether a data set holds the file's name, and the setup code has not read the file.
    """

    size: int
    blocks: int
    checksum: int
    is_listed: bool = False


class InputFiles:
    """Collects the data files of this process. Names are in the form of the run's record.

    Args:
        portable, absolute: convert a path to a name, and back.
    """

    def __init__(self, portable: Callable[[str], str] = str, absolute: Callable[[str], str] = str) -> None:
        self._portable = portable
        self.absolute = absolute
        self._known = set[str]()
        self._chosen: dict[str, dict[int, str]] = {}
        """By suffix, the paths with the lowest checksums, which don't depend on the order of a listing."""
        self._read_again: set[str] = set()
        self._listed: set[str] = set()

    def expect(self, names: Iterable[str]) -> None:
        """Watches the files that an earlier start has sampled, whatever the limits."""
        self._known.update(map(os.path.basename, names))

    def add(self, path: str, *, is_listed: bool = False) -> None:
        """Notes a file that the script reads. It is cheap, because setup code may open each file of a data set."""
        base = path.rpartition("/")[2]
        suffix = os.path.splitext(base)[1].lower()
        if suffix in NO_DATA or "-packages/" in path or path.startswith(STANDARD_LIBRARY):
            return
        if base in self._known and not is_listed and len(self._read_again) < BLOCKS:
            self._read_again.add(self._name_of(path))
        # The numbers of shards are no suffixes.
        group = suffix if suffix[1:2].isalpha() and (suffix in self._chosen or self._has_room(suffix)) else ""
        chosen = self._chosen.get(group, {})
        rank = zlib.crc32(os.fsencode(path))
        if rank in chosen or (len(chosen) == MOST_OF_A_SUFFIX and rank > max(chosen)):
            return
        name = self._name_of(path)
        if NO_INPUT.search(name):
            return
        self._chosen[group] = dict(sorted({**chosen, rank: name}.items())[:MOST_OF_A_SUFFIX])
        if is_listed and name not in self._read_again:
            self._listed.add(name)

    def samples(self, is_of_run: Callable[[str], bool]) -> dict[str, FileSample]:
        """Samples the chosen files, except those that are no data and those whose paths ``is_of_run`` accepts."""
        paths = {name: self.absolute(name) for name in sorted(self._chosen_names())}
        sizes = {name: size_of(path) for name, path in paths.items() if is_data(path) and not is_of_run(path)}
        found = {}
        for name, size in sizes.items():
            # The small files leave their share to the others.
            blocks = max(BLOCKS // max(sum(each > BLOCK for each in sizes.values()), 1), 2)
            with contextlib.suppress(OSError):
                found[name] = FileSample(size, blocks, checksum_of(paths[name], size, blocks), name in self._listed)
        return found

    def is_used(self, name: str) -> bool:
        """Whether this process has read or listed a file that an earlier start has sampled."""
        return name in self._read_again or name in self._chosen_names()

    def _chosen_names(self) -> set[str]:
        return {name for chosen in self._chosen.values() for name in chosen.values()}

    def _has_room(self, suffix: str) -> bool:
        return len(self._chosen) < MOST_SUFFIXES or suffix in TABLES

    def _name_of(self, path: str) -> str:
        return self._portable(os.path.abspath(path))


class DataChanges(msgspec.Struct):
    """The names of the data files that have another content than before, and of those that have only grown."""

    different: list[str] = []
    grown: list[str] = []


def compare(
    saved: Mapping[str, FileSample],
    now: Mapping[str, FileSample],
    files: InputFiles,
    *,
    is_of_run: Callable[[str], bool],
    is_mentioned: Callable[[str], bool],
    is_edited: bool,
) -> DataChanges:
    """Compares the data of this process, whose samples are ``now``, with the ``saved`` samples of an earlier one.

    A file that is no longer read is compared with a new one whose name the sources mention: one of the same name if
    the data has moved, and after an edit one with the same suffix.
    """
    changes = DataChanges()
    new = [name for name in now if name not in saved and is_mentioned(os.path.basename(name))]
    for name, sample in saved.items():
        path = files.absolute(name)
        if sample.is_listed or files.is_used(name):
            successors = [name]
        elif is_edited:
            successors = [each for each in new if os.path.splitext(each)[1] == os.path.splitext(name)[1]]
        else:
            successors = [each for each in new if each.endswith(f"/{os.path.basename(name)}")]
            successors = [] if os.path.exists(path) else successors
        successors = [each for each in successors if os.path.isfile(files.absolute(each))]
        if not successors or is_of_run(path) or any(is_of_run(files.absolute(each)) for each in successors):
            continue
        alike = [each for each in successors if _begins_with(files.absolute(each), sample, now.get(each))]
        if not alike:
            changes.different.append(successors[0])
        elif size_of(files.absolute(alike[0])) > sample.size:
            changes.grown.append(alike[0])
    return changes


def _begins_with(path: str, sample: FileSample, fresh: FileSample | None) -> bool:
    """Whether a file begins with the content of ``sample``. ``fresh`` is its present sample, if it has one."""
    if fresh and (fresh.size, fresh.blocks) == (sample.size, sample.blocks):
        return fresh.checksum == sample.checksum
    try:
        return size_of(path) >= sample.size and checksum_of(path, sample.size, sample.blocks) == sample.checksum
    except OSError:
        # A file system that fails proves no change.
        return True


def checksum_of(path: str, size: int, blocks: int) -> int:
    """Returns the value of `FileSample.checksum`. It covers all ``size`` bytes if they fit into ``blocks``."""
    if size <= blocks * BLOCK:
        starts = list(range(0, size, BLOCK))
    else:
        starts = [(size - BLOCK) * index // (blocks - 1) for index in range(blocks)]
    checksum = 0
    with io.FileIO(path) as file:
        for start in starts:
            checksum = zlib.crc32(os.pread(file.fileno(), min(BLOCK, size - start), start), checksum)
    return checksum


def is_data(path: str) -> bool:
    """Whether a file holds samples or weights, and not code, settings or a fact about the job."""
    base = os.path.basename(path).lower()
    size = size_of(path)
    if not size or base.endswith(NO_DATA):
        return False
    if base.endswith(".json"):
        return size > LARGEST_CONFIGURATION or _is_json_of_records(path)
    if base.endswith(TABLES):
        return True
    return size >= (SMALLEST_TEXT if base.endswith(".txt") else SMALLEST_OTHER) and not OF_THE_JOB.search(base)


def _is_json_of_records(path: str) -> bool:
    with contextlib.suppress(OSError), io.FileIO(path) as file:
        text = file.read(SMALLEST_OTHER)
        return text.lstrip().startswith(b"[") or b"}\n{" in text
    return False


def size_of(path: str) -> int:
    """Returns the size of a regular file, and 0 for anything else."""
    with contextlib.suppress(OSError, ValueError):
        status = os.stat(path)
        return status.st_size if stat.S_ISREG(status.st_mode) else 0
    return 0
