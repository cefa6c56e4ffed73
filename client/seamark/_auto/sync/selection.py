"""Decides which files are the run's outputs.

The journal knows only some of the writes that go through Python. Any other file is an output if it has changed after
the setup code, unless its name, its place or its writer says that it is not the run's. What the setup code alone has
written is an input, which the setup code makes again on another machine.
"""

from __future__ import annotations

import contextlib
import fnmatch
import os
import re
import stat
import tempfile
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field

from seamark._auto.files.journal import Journal, ancestors
from seamark._auto.record.names import DIRECTORY
from seamark._auto.sync.cache_entries import is_of_compiler

NEVER = re.compile(
    r"[_.]seamark.*|\.(git|hg|svn|cache|nfs\w+)|__pycache__|node_modules|(site|dist)-packages|torchinductor_.*"
    r"|.*\.(lock|code)|core\.\d+",
    re.DOTALL,
)
SECRETS = re.compile(
    r"\.(env(\..*)?|envrc|netrc|ssh|aws|azure|gnupg|kube|docker|config|git-credentials|pypirc|pgpass|s3cfg|boto)"
    r"|.*\.(pem|key|p12|pfx|env)|id_(rsa|dsa|ecdsa|ed25519).*|(.*[-_.])?(credentials|secrets?)(\.(json|ya?ml|toml|txt))?"
    r"|token|kaggle\.json|service[-_]account.*\.json",
    re.DOTALL,
)
OF_THE_USER = re.compile(
    r"\..*|.*(\.(py|pyi|sh|sbatch|ipynb|c|cc|cpp|cu|h|so)|~)|nohup\.out|slurm-.*\.out|seamark", re.DOTALL
)
"""The names of hidden files, code, terminal logs and Seamark's records. They count only if they are the run's."""
EARLIER_PART = re.compile(r"\.before-step-\d+")
OF_AN_ENVIRONMENT = {"pyvenv.cfg", "conda-meta"}
LARGE_DIRECTORY = 200

Period = tuple[float, float]


def is_below(path: str, directory: str) -> bool:
    """Whether ``path`` is ``directory``, or is in it."""
    return f"{path}/".startswith(f"{directory.rstrip('/')}/")


def is_forbidden(name: str) -> bool:
    """Whether a file or directory with this name travels only if the user names it."""
    return bool(NEVER.fullmatch(name) or SECRETS.fullmatch(name))


def may_hold_outputs(directory: str, working: str) -> bool:
    """Whether a directory outside of the ``working`` one is specific enough to be a script's output directory."""
    broad = (working, os.path.realpath(os.path.expanduser("~")), os.path.realpath(tempfile.gettempdir()), "/var/tmp")
    is_hidden = any(name.startswith(".") or is_forbidden(name) for name in directory.split("/"))
    is_of_system = re.match(r"/(dev|proc|sys|run|etc|usr)(/|$)", directory)
    return not (is_hidden or is_of_system or any(is_below(each, directory) for each in broad))


def output_directories(journal: Journal, working: str) -> set[str]:
    """Returns the directories outside of ``working`` that the script has made or written to, except for its inputs."""
    with_inputs = {directory for path in journal.marks["input"] for directory in ancestors(path)}
    made = {path for path, each in journal.first.items() if each.kind == "directory" and not each.stage}
    # The parents that the script has made for its directory may be shared with other jobs.
    found = made - with_inputs - set(map(os.path.dirname, made))
    found |= {os.path.dirname(path) for path in journal.first.keys() - made if journal.is_changed_after(path, 0)}
    return {path for path in found if not is_below(path, working) and may_hold_outputs(path, working)}


def outermost(directories: Iterable[str]) -> list[str]:
    """Returns those of the directories that are in none of the others."""
    found = set(directories)
    return sorted(path for path in found if found.isdisjoint(ancestors(path)))


@dataclass
class Selection:
    """The rules for one look at the outputs. All paths are real paths.

    Attributes:
        periods: when the run's code after the setup has run on this disk.
        own: the directories that belong to the run alone, such as a trainer's output directory.
        known: the outputs of the last list.
        in_the_way: the files of the user's that have the names of outputs.
        foreign: the files and directories that Seamark or processes outside of the job write.
        states: the directories of Seamark that belong to this run.
        included, excluded: the user's paths, and the user's patterns.
        caches: the directories in which Inductor and Triton keep what they have compiled.
        has_neighbours: whether another job works in the same directory, so that a change proves nothing.
        is_final: whether the script has ended, so that the notes of its setup code count too.
    """

    journal: Journal
    periods: Sequence[Period]
    own: Collection[str] = ()
    known: Collection[str] = ()
    in_the_way: Collection[str] = ()
    foreign: Collection[str] = ()
    states: Collection[str] = ()
    included: Collection[str] = ()
    excluded: Sequence[str] = ()
    caches: Collection[str] = ()
    has_neighbours: bool = False
    is_final: bool = False
    unreadable: list[str] = field(default_factory=list)
    """The directories of the run that `walk` could not list."""

    def __post_init__(self) -> None:
        self._outputs = self.journal.outputs(0) | set(self.own)
        self._named = {each for path in (*self.own, *self.included) for each in (path, *ancestors(path))}
        self._patterns = re.compile("|".join(fnmatch.translate(each.rstrip("/")) for each in self.excluded) or "$^")
        self._began = min((start for start, _ in self.periods), default=0.0)

    def walk(self, root: str) -> Iterator[tuple[str, os.stat_result]]:
        """Yields the outputs below ``root``, each directory after its contents. It follows no symlink."""
        with contextlib.suppress(FileNotFoundError, NotADirectoryError):
            is_included = any(is_below(root, each) for each in self.included)
            yield from self._walk(root, root, os.stat(root), is_own=root in self._outputs, takes_all=is_included)

    def _walk(
        self, root: str, directory: str, status: os.stat_result, *, is_own: bool, takes_all: bool
    ) -> Iterator[tuple[str, os.stat_result]]:
        try:
            with os.scandir(directory) as listing:
                entries = list(listing)
        except PermissionError:
            self.unreadable += [directory] * (is_own or self._is_attributed(directory))
            return
        if directory != root and not takes_all and self._is_of_another(directory, {each.name for each in entries}):
            return
        # A dataset has too many files to look at each, and a new file would have changed its directory.
        is_dataset = len(entries) > LARGE_DIRECTORY and status.st_ctime < self._began and not takes_all
        for entry in entries:
            path = entry.path
            if is_dataset and not entry.is_dir(follow_symlinks=False) and not self._is_attributed(path):
                continue
            is_taken = takes_all or path in self.included
            if self._is_left_out(path, entry.name, path[len(root) :].lstrip("/"), is_trusted=is_own or is_taken):
                continue
            with contextlib.suppress(FileNotFoundError, NotADirectoryError, PermissionError):
                inner, is_inner_own = entry.stat(follow_symlinks=False), is_own or path in self._outputs
                has_outputs = False
                if stat.S_ISDIR(inner.st_mode):
                    if inner.st_dev != status.st_dev and not self._is_attributed(path):
                        continue
                    for found in self._walk(root, path, inner, is_own=is_inner_own, takes_all=is_taken):
                        has_outputs = True
                        yield found
                    if not has_outputs and not is_inner_own and os.listdir(path):
                        continue
                elif not stat.S_ISREG(inner.st_mode) and not stat.S_ISLNK(inner.st_mode):
                    continue
                if has_outputs or is_taken or self._is_output(path, inner, is_own=is_inner_own):
                    yield path, inner

    def _is_attributed(self, path: str) -> bool:
        return path in self.known or path in self._named or self.journal.has(path)

    def _is_left_out(self, path: str, name: str, relative: str, *, is_trusted: bool) -> bool:
        if self.excluded and any(map(self._patterns.match, (name, relative, f"./{relative}", path))):
            return True
        if self.caches and is_of_compiler(path, self.caches):
            return not any(is_below(path, each) for each in self.included)
        if is_forbidden(name):
            return path not in self._named or name.startswith((DIRECTORY, ".seamark"))
        if (first := self.journal.first.get(path)) and first.kind == "link":
            return True
        if path in self._named or self.journal.has(path):
            return False
        # That the script has written one file in such a directory says nothing of the others.
        is_of_the_user = not is_trusted and any(map(OF_THE_USER.fullmatch, relative.split("/")))
        return is_of_the_user or path in self.foreign

    def _is_of_another(self, directory: str, names: set[str]) -> bool:
        """Whether a directory is a virtual environment, or the output directory of another run."""
        states = {f"{directory}/{name}" for name in names if name.startswith(DIRECTORY)}
        is_of_other_run = bool(states) and states.isdisjoint(self.states) and not self._is_attributed(directory)
        return is_of_other_run or not OF_AN_ENVIRONMENT.isdisjoint(names)

    def _is_output(self, path: str, status: os.stat_result, *, is_own: bool) -> bool:
        # A copy may keep its source's mtime, and a restart may touch what an earlier attempt has written.
        has_changed = any(
            start <= at <= end for start, end in self.periods for at in (status.st_mtime, status.st_ctime)
        )
        if path in self.in_the_way:
            return has_changed
        if path in self.known or self.journal.is_changed_after(path, 0) or path in self._outputs:
            return True
        if has_changed or EARLIER_PART.search(os.path.basename(path)):
            return is_own or not self.has_neighbours
        if path in self.journal.marks["input"]:
            return False
        # A trainer's directory may have the files of earlier runs.
        is_new = is_own and any(each.is_new for each in map(self.journal.first.get, (path, *ancestors(path))) if each)
        return is_new or (self.is_final and path in self.journal.first and self.journal.is_note(path))
