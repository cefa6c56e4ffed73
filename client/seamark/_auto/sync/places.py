"""The rules for the names and places from which no file travels, whoever has written it."""

from __future__ import annotations

import fnmatch
import os
import re
import tempfile
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from enum import Enum, auto

from seamark._auto.files.aside import OTHER_VERSION
from seamark._auto.files.journal import ancestors
from seamark._auto.record.names import DIRECTORY, is_below
from seamark._auto.sync.cache_entries import is_of_compiler
from seamark._auto.sync.secret_files import has_secret_name

NEVER = re.compile(
    r"[_.]seamark.*|\.(git|hg|svn|cache|nfs\w+)|__pycache__|node_modules|(site|dist)-packages|torchinductor_.*"
    r"|.*\.(lock|code)|core\.\d+",
    re.DOTALL,
)
SECOND_NAME = re.compile(rf".*{re.escape(OTHER_VERSION)}(\.\d+)?", re.DOTALL)
OF_THE_SYSTEM = re.compile(r"/(dev|proc|sys|run|etc|usr)(/|$)")


class Barrier(Enum):
    """Why a path does not travel."""

    UNWANTED = auto()
    """The user has excluded it, or it is Seamark's, a compiler's or the terminal's."""
    CACHE = auto()
    """It has the name of a cache, a lock or a repository."""
    SECRET = auto()


def is_forbidden(name: str, *, is_folder: bool) -> bool:
    """Whether a file or folder with this name travels only if the user names it."""
    return bool(NEVER.fullmatch(name)) or has_secret_name(name, is_folder=is_folder)


def is_broad(folder: str, working: str) -> bool:
    """Whether a folder is the working, the home or the temporary directory, or holds one of these."""
    broad = (working, os.path.expanduser("~"), tempfile.gettempdir(), "/var/tmp")
    real = os.path.realpath(folder)
    return any(is_below(os.path.realpath(each), real) for each in broad)


def may_hold_outputs(folder: str, working: str) -> bool:
    """Whether a folder outside of the ``working`` one is specific enough that files are restored in it."""
    is_hidden = any(name.startswith(".") or is_forbidden(name, is_folder=True) for name in folder.split("/"))
    return not (is_hidden or OF_THE_SYSTEM.match(folder) or is_broad(folder, working))


@dataclass
class Barriers:
    """Finds the `Barrier` of a path.

    Attributes:
        included, excluded: the user's paths, and the user's patterns.
        foreign: the files and folders of Seamark and of the terminal.
        caches: the folders in which Inductor and Triton keep what they have compiled.
    """

    included: Collection[str] = ()
    excluded: Sequence[str] = ()
    foreign: Collection[str] = ()
    caches: Collection[str] = ()

    def __post_init__(self) -> None:
        self._named = {each for path in self.included for each in (path, *ancestors(path))}
        self._patterns = re.compile("|".join(fnmatch.translate(each.rstrip("/")) for each in self.excluded) or "$^")
        self._of_folders: dict[tuple[str, str], Barrier | None] = {}

    def of(self, path: str, root: str, *, is_folder: bool = False) -> Barrier | None:
        """Returns the barrier of a path, or of a folder between it and ``root``, to which patterns are relative."""
        if path == root or not is_below(path, root):
            return None
        if (key := (os.path.dirname(path), root)) not in self._of_folders:
            self._of_folders[key] = self.of(*key, is_folder=True)
        return self._of_folders[key] or self._of_name(path, path[len(root) :].lstrip("/"), is_folder=is_folder)

    def is_included(self, path: str) -> bool:
        """Whether the user has named a path, or a folder above it."""
        return any(is_below(path, each) for each in self.included)

    def _of_name(self, path: str, relative: str, *, is_folder: bool) -> Barrier | None:
        name = os.path.basename(path)
        if self.excluded and any(map(self._patterns.match, (name, relative, f"./{relative}", path))):
            return Barrier.UNWANTED
        if name.startswith((DIRECTORY, ".seamark")):
            return Barrier.UNWANTED
        if path in self._named:
            return None
        if path in self.foreign or SECOND_NAME.fullmatch(name):
            return Barrier.UNWANTED
        if self.caches and is_of_compiler(path, self.caches):
            return None if self.is_included(path) else Barrier.UNWANTED
        if has_secret_name(name, is_folder=is_folder):
            return Barrier.SECRET
        return Barrier.CACHE if NEVER.fullmatch(name) else None
