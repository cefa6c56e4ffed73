"""Decides whether a saved state belongs to this run, based on what the script's setup code read and built."""

from __future__ import annotations

import codecs
import itertools
import os
import re
import zlib
from collections.abc import Mapping
from typing import NamedTuple

import msgspec

from seamark._worker.connection.notices import some

CONFIGURATIONS = (".yaml", ".yml", ".json", ".toml", ".ini", ".cfg", ".conf", ".gin", ".py")
MOST_SOURCES, LARGEST_SOURCE = 500, 1 << 20
USES_VARIABLE = re.compile(rb"""(?:environ\[|environ\.get\(|getenv\(|env:)\s*["']?([A-Za-z]\w*)""")
NAMES_CHECKPOINT = re.compile(rb"\.(pt|pth|ckpt|safetensors|pkl|npz|tar|bin)$|(?i:checkpoint|ckpt|step|epoch|iter).*\d")
WORD, MOST_MENTIONS = re.compile(rb"[\w.=-]{1,100}"), 500
IGNORED_VARIABLE = re.compile(
    r"^(SLURM|PBS|LSB|SEAMARK|TORCHELASTIC|MASTER|OMPI?|PMI|NCCL|CUDA)_|RANK|WORLD_SIZE|HOST|NODE|JOB|TMP|HOME|PWD"
    r"|PYTHON|KEY|TOKEN|SECRET|PASS",
    re.IGNORECASE,
)
"""Matches the environment variables that fingerprints omit: those specific to a job or host, and possible secrets."""
ARGUMENTS, WEIGHTS, OF_TRIAL = "the arguments", "the initial weights", "the trial's "


class RunFingerprint(msgspec.Struct):
    """Identifies a run by its configuration on rank 0 when training starts. The format is stored in the run record.

    Attributes:
        built: by name, settings as text, and checksums, which begin with "#".
        sources: checksums of the arguments, and of the source and configuration files that the set-up has read.
        variables: short checksums of the environment variables that these files name.
        mentions: the results of `mention_of` for the words in these files that may name a checkpoint.
    """

    built: dict[str, str] = {}
    sources: dict[str, int] = {}
    variables: dict[str, int] = {}
    ranks: int = 1
    mentions: list[int] | None = None


class RunVerdict(NamedTuple):
    """The result of comparing two run fingerprints.

    ``text`` lists the differences if the state belongs to another run. Otherwise it is a warning, or empty.
    """

    is_other_run: bool
    text: str


def judge(saved: RunFingerprint, now: RunFingerprint) -> RunVerdict:
    """Decides whether two fingerprints belong to the same run, by comparing their common entries.

    An edited file or a different world size explains any difference, except in the parameters of a sweep's trial.
    """
    built, edited = differing(saved.built, now.built), differing(saved.sources, now.sources)
    variables = [f"the environment variable {name}" for name in differing(saved.variables, now.variables)]
    if ARGUMENTS in edited:
        # The trials of a sweep may share a trainer's output directory.
        edited.remove(ARGUMENTS)
        variables.append(ARGUMENTS)
    shown = [
        name if now.built[name].startswith("#") else f"{name} ({saved.built[name]} before, {now.built[name]} now)"
        for name in built
    ]
    is_explained = (edited or saved.ranks != now.ranks) and not any(name.startswith(OF_TRIAL) for name in built)
    # A seed from the clock gives other weights in the same run.
    if built and not is_explained and (built != [WEIGHTS] or variables):
        return RunVerdict(True, some([*shown, *variables], ", "))
    if edited or variables:
        changes = some([*edited, *variables, *shown], ", ")
        return RunVerdict(False, f"the run resumes, although these have changed since its last start: {changes}")
    if built and not is_explained:
        return RunVerdict(
            False,
            "the script has created other initial weights than at its last start, for example because its seed is "
            "time-based. The run resumes with its saved weights, but other random choices in the setup code, such as "
            "a data split, may differ",
        )
    return RunVerdict(False, "")


def differing(saved: Mapping[str, object], now: Mapping[str, object]) -> list[str]:
    """Returns the keys that are in both mappings but have different values."""
    return [name for name, value in now.items() if saved.get(name, value) != value]


def mention_of(name: str) -> int:
    """Returns the checksum that stands for a file name in ``RunFingerprint.mentions``."""
    return zlib.crc32(os.fsencode(name))


class Sources:
    """Collects the ``sources``, ``variables`` and ``mentions`` of a `RunFingerprint`.

    Create it before the script changes its environment.
    """

    def __init__(self, environ: Mapping[str, str] = os.environ) -> None:
        self.checksums: dict[str, int] = {}
        self.mentions: set[int] = set()
        self._environ, self._named = dict(environ), set[str]()

    def add(self, name: str, content: bytes) -> None:
        """Records a file's checksum as soon as it is read, because the user may later edit it for the next job."""
        if name not in self.checksums and len(self.checksums) < MOST_SOURCES:
            self.checksums[name] = zlib.crc32(content.removeprefix(codecs.BOM_UTF8).replace(b"\r\n", b"\n"))
            self._named.update(found.decode() for found in USES_VARIABLE.findall(content))
            words = filter(NAMES_CHECKPOINT.search, dict.fromkeys(WORD.findall(content)))
            self.mentions.update(itertools.islice(map(zlib.crc32, words), MOST_MENTIONS - len(self.mentions)))

    def variables(self, like: RunFingerprint | None = None) -> dict[str, int]:
        """Returns checksums of the environment variables named in the recorded files, or in ``like`` if given."""
        named = (name for name in sorted(like.variables if like else self._named) if not IGNORED_VARIABLE.search(name))
        return {name: zlib.crc32(ascii(self._environ.get(name)).encode()) & 0xFFFF for name in named}
