"""Decides whether a saved state belongs to this run, based on what the script's setup code read and built."""

from __future__ import annotations

import codecs
import contextlib
import io
import itertools
import os
import re
import zlib
from collections.abc import Mapping, Sequence

import msgspec

from seamark._auto.record.input_files import DataChanges, FileSample
from seamark._auto.record.names import pattern_of

CONFIGURATIONS = (".yaml", ".yml", ".json", ".toml", ".ini", ".cfg", ".conf", ".gin", ".py")
MOST_SOURCES, LARGEST_SOURCE = 500, 1 << 20
USES_VARIABLE = re.compile(rb"""(?:environ\[|environ\.get\(|getenv\(|env:)\s*["']?([A-Za-z]\w*)""")
NAMES_CHECKPOINT = re.compile(rb"\.(pt|pth|ckpt|safetensors|pkl|npz|tar|bin)$|(?i:checkpoint|ckpt|step|epoch|iter).*\d")
WORD, MOST_MENTIONS = re.compile(rb"[\w.=-]{1,100}"), 500
IGNORED_VARIABLE = re.compile(
    r"^(SLURM|PBS|LSB|SEAMARK|TORCHELASTIC|MASTER|OMPI?|PMI|NCCL|CUDA)_|RANK|WORLD_SIZE|HOST|NODE|JOB|TMP|HOME|PWD"
    r"|PYTHON|KEY|TOKEN|SECRET|PASS|KUBERNETES|RESTART|ATTEMPT|(^|_)(POD|ADDR|IP|PORT)(_|$)",
    re.IGNORECASE,
)
"""Matches the environment variables that fingerprints omit: those specific to a job or host, and possible secrets."""
ARGUMENTS, WEIGHTS, OF_TRIAL = "the arguments", "the initial weights", "the trial's "
SEED, DRAWS = "the seed", "the random numbers of the setup"
"""The entries of ``RunFingerprint.built`` for a seed that the user has chosen, and for one that is drawn."""
LENGTH = "the length of "
"""Begins the entries of ``RunFingerprint.built`` that have the lengths of the loaders."""
SEEDS_BY_CLOCK = rb"(?i:seed).{0,120}(time\(|time_ns|now\(|urandom|getpid|uuid|SystemRandom|secrets\.)|\.seed\(\)"
SMALLEST_DRAWN_SEED = 100_000


class RunFingerprint(msgspec.Struct):
    """Identifies a run by its configuration on rank 0 when training starts. The format is stored in the run record.

    Attributes:
        built: by name, settings as text, and checksums, which begin with "#".
        sources: checksums of the arguments, of the source and configuration files that the set-up has read, and of the
            installed files that have called the training.
        variables: short checksums of the environment variables that these files, or installed training loops, name.
        mentions: the results of `mention_of` for the words in these files that may name a checkpoint.
        inputs: samples of the data files.
        missed: the results of ``names.pattern_of`` for the base names that the set-up has tried to open in vain.
    """

    built: dict[str, str] = {}
    sources: dict[str, int] = {}
    variables: dict[str, int] = {}
    ranks: int = 1
    mentions: list[int] | None = None
    inputs: dict[str, FileSample] = {}
    missed: list[int] | None = None


def edits_between(saved: RunFingerprint, now: RunFingerprint) -> list[str]:
    """Names the files, the arguments and the environment variables that the user has changed."""
    variables = [f"the environment variable {name}" for name in differing(saved.variables, now.variables)]
    return [*differing(saved.sources, now.sources), *variables]


def judge(saved: RunFingerprint, now: RunFingerprint, data: DataChanges) -> list[str]:
    """Names what makes ``now`` another experiment than ``saved``. The list is empty if the run may continue."""
    is_changed = bool(edits_between(saved, now))
    is_edited = any(name != ARGUMENTS for name in differing(saved.sources, now.sources))
    # Any seed is as right as another for a script that draws its own.
    is_chance = DRAWS in now.built and now.built[DRAWS] != saved.built.get(DRAWS)

    def counts(name: str) -> bool:
        if name.startswith(OF_TRIAL):
            return True
        if saved.ranks != now.ranks:
            # Scripts derive their batches, schedules and shards from the world size.
            return is_edited and name.endswith(" lr")
        if name in (WEIGHTS, SEED):
            return is_changed and not is_chance
        if name.startswith(LENGTH):
            # The loader may be that of an evaluation. The repeated steps show whether the training's batches differ.
            return not (is_edited or is_chance or data.grown)
        return name != DRAWS

    found = [
        name if now.built[name].startswith("#") else f"{name} ({saved.built[name]} before, {now.built[name]} now)"
        for name in differing(saved.built, now.built)
        if counts(name)
    ]
    found += [f"the data in {name.removeprefix('./')}" for name in dict.fromkeys(data.different)]
    # The user has the edited files before their eyes, but may have forgotten a variable or an argument.
    unseen = [name for name in edits_between(saved, now) if name == ARGUMENTS or name not in now.sources]
    return found and found + unseen


def differing(saved: Mapping[str, object], now: Mapping[str, object]) -> list[str]:
    """Returns the keys that are in both mappings but have different values."""
    return [name for name, value in now.items() if saved.get(name, value) != value]


def mention_of(name: str) -> int:
    """Returns the checksum that stands for a file name in ``RunFingerprint.mentions``."""
    return zlib.crc32(os.fsencode(name))


class Sources:
    """Collects the ``sources``, ``variables``, ``mentions`` and ``missed`` of a `RunFingerprint`.

    Create it before the script changes its environment.
    """

    def __init__(self, environ: Mapping[str, str] = os.environ, command: Sequence[str] = ()) -> None:
        self.checksums: dict[str, int] = {}
        self.mentions: set[int] = set()
        self.missed: set[int] = set()
        self._environ, self._named = dict(environ), set[str]()
        self._texts = [os.fsencode(" ".join(command))]

    def add(self, name: str, content: bytes) -> None:
        """Records a file's checksum as soon as it is read, because the user may later edit it for the next job."""
        if name not in self.checksums and len(self.checksums) < MOST_SOURCES:
            self._add_checksum(name, content)
            self._texts.append(content)
            words = filter(NAMES_CHECKPOINT.search, dict.fromkeys(WORD.findall(content)))
            self.mentions.update(itertools.islice(map(zlib.crc32, words), MOST_MENTIONS - len(self.mentions)))

    def add_installed(self, name: str, path: str) -> None:
        """Records a file of an installed package that starts a training. Its words say nothing about this run."""
        if name not in self.checksums:
            with contextlib.suppress(OSError), io.FileIO(path) as file:
                self._add_checksum(name, file.readall())

    def _add_checksum(self, name: str, content: bytes) -> None:
        self.checksums[name] = zlib.crc32(content.removeprefix(codecs.BOM_UTF8).replace(b"\r\n", b"\n"))
        self.add_variables(content)

    def add_variables(self, content: bytes) -> None:
        """Records the environment variables that a file names."""
        self._named.update(found.decode() for found in USES_VARIABLE.findall(content))

    def variables(self, like: RunFingerprint | None = None) -> dict[str, int]:
        """Returns checksums of the environment variables named in the recorded files, or in ``like`` if given."""
        named = (name for name in sorted(like.variables if like else self._named) if not IGNORED_VARIABLE.search(name))
        return {name: zlib.crc32(ascii(self._environ.get(name)).encode()) & 0xFFFF for name in named}

    def note_missed(self, path: str) -> None:
        """Notes that the script has tried to open a file that is not there."""
        if len(self.missed) < MOST_MENTIONS:
            self.missed.add(pattern_of(os.path.basename(path)))

    def has_word(self, word: str) -> bool:
        """Whether the recorded files, the command or the variables that the files name contain ``word``."""
        return self._has(rb"(?<![\w-])%b\b" % re.escape(os.fsencode(word)))

    def seeds_by_clock(self, seed: int) -> bool:
        """Whether the script seems to take its seed from the clock or the system, and has not been given ``seed``."""
        return self._has(SEEDS_BY_CLOCK) and not self._has_seed(seed)

    def is_drawn(self, seed: int) -> bool:
        """Whether nobody has chosen ``seed``. A small one may be a library's default, or computed from a chosen one."""
        return seed >= SMALLEST_DRAWN_SEED and not self._has_seed(seed)

    def _has_seed(self, seed: int) -> bool:
        digits = "_?".join(str(seed))
        line = "seed.{0,120}" if seed < SMALLEST_DRAWN_SEED else ""
        return self._has(rf"(?i){line}\b({digits}|0x{seed:x})\b".encode())

    def _has(self, pattern: bytes) -> bool:
        variables = (os.fsencode(f"{name}={self._environ.get(name)}") for name in self.variables())
        return any(re.search(pattern, text) for text in (*self._texts, *variables))
