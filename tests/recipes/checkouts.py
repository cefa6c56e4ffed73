"""A git repository to which others commit, and its checkouts in working directories."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

from recipes.disks import Disk, marked

TRACKED = ("README.md", "configs/base.yaml", "tools/plot.py")
GIT = ("git", "-c", "user.name=Others", "-c", "user.email=others@example.invalid", "-c", "maintenance.auto=false")


class Upstream:
    """The repository at ``path``. Its checkouts are in ``folder`` of a working directory, which may be "."."""

    def __init__(self, path: Path, folder: str) -> None:
        self._path = path
        self._folder = Path(folder)
        self._texts: dict[str, str] = {}
        _create(path)
        self.commit(0)

    def commit(self, version: int) -> None:
        """Changes all files, and adds one."""
        for name in (*TRACKED, f"changes/{version}.md"):
            in_work = str(self._folder / name)
            self._texts[in_work] = marked(in_work, version)
            (self._path / name).parent.mkdir(exist_ok=True)
            (self._path / name).write_text(self._texts[in_work])
        _git(self._path, "add", ".")
        _git(self._path, "commit", "--message", f"Version {version}")

    def pull(self, disk: Disk) -> None:
        """Brings the checkout on a disk up to date, or makes it."""
        checkout = disk.path / self._folder
        if not (checkout / ".git").exists():
            _create(checkout)
        try:
            _git(checkout, "pull", "--ff-only", str(self._path), "main")
        finally:
            # A pull that fails changes git's own files too.
            disk.forget(str(self._folder / ".git"))
            for path in filter(Path.is_file, (checkout / ".git").rglob("*")):
                disk.expected[str(path.relative_to(disk.path))] = path.read_bytes()
        disk.expected |= {name: text.encode() for name, text in self._texts.items()}


def _create(path: Path) -> None:
    path.mkdir(exist_ok=True)
    _git(path, "init", "--template=", "--initial-branch=main")


def _git(directory: Path, *words: str) -> None:
    # In a git hook, the inherited variables would lead to the repository of the hook.
    env = {name: value for name, value in os.environ.items() if not name.startswith("GIT_")}
    env |= {"GIT_CONFIG_GLOBAL": os.devnull, "GIT_CONFIG_NOSYSTEM": "1"}
    done = subprocess.run([*GIT, *words], cwd=directory, env=env, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"git {words[0]} has failed: {' '.join(done.stderr.split())}"
