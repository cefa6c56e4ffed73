"""A working directory, with the content that each file of others must have in it."""

from __future__ import annotations

import re
from pathlib import Path

MARKER = re.compile(rb"file-of-others<([^>]+)>")
"""What each file of others contains, so that its bytes tell its name wherever they turn up."""


def marked(name: str, version: int) -> str:
    """A line for a file of others. As a comment, it fits into code too."""
    return f"# file-of-others<{name}> version {version}\n"


class Disk:
    """The working directory of one host. ``path`` follows it when it is moved or put aside."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.expected: dict[str, bytes] = {}

    def write(self, name: str, text: str) -> None:
        """Writes a file in place."""
        path = self.path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        self.expected[name] = text.encode()

    def replace(self, name: str, text: str) -> None:
        """Writes a file as many editors do, through a new one."""
        draft = self.path / f"{name}~"
        draft.write_text(text)
        draft.replace(self.path / name)
        self.expected[name] = text.encode()

    def text_of(self, name: str) -> str:
        """What others have last written to a file; empty if they have not."""
        return self.expected.get(name, b"").decode()

    def forget(self, folder: str) -> None:
        """Expects no more files in this folder."""
        self.expected = {name: data for name, data in self.expected.items() if not name.startswith(f"{folder}/")}

    def move(self, path: Path) -> None:
        self.path = self.path.rename(path)

    def overwritten(self) -> list[str]:
        """The files of others that are gone or have another content."""
        paths = {name: self.path / name for name in self.expected}
        return [name for name, path in paths.items() if not path.is_file() or path.read_bytes() != self.expected[name]]

    def output_folders(self) -> list[Path]:
        """The folders that the choice ``output`` has made. A resume adds links to them, which don't count."""
        candidates = [self.path / "out", *sorted(self.path.glob("runs/[0-9]*"))]
        return [path for path in candidates if path.is_dir() and not path.is_symlink()]
