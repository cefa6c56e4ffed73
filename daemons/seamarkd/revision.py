"""The commit of this Seamark: of its checkout, or of the checkout from which its wheel was built.

Only the standard library is imported, because ``setup.py`` uses this, too.
"""

from __future__ import annotations

from pathlib import Path

HERE = Path(__file__).parent
BUILT = "revision.txt"
"""The name of the file in the package directory that records a wheel's commit."""
DIGITS = 10


def revision(here: Path = HERE) -> str:
    """Returns the short commit hash, or ``""`` if unknown. ``here`` is the ``seamarkd`` package directory."""
    try:
        return _checked_out(here.parents[1])[:DIGITS] or (here / BUILT).read_text().strip()
    except (OSError, UnicodeDecodeError):
        return ""


def _checked_out(root: Path) -> str:
    """The commit of a checkout, from git's files: the git command refuses to work for users who don't own them."""
    git = root / ".git"
    if git.is_file():
        git = root / git.read_text().removeprefix("gitdir: ").strip()
    if not (git / "HEAD").is_file():
        return ""
    head = (git / "HEAD").read_text().strip()
    if not head.startswith("ref: "):
        return head
    branch = head.removeprefix("ref: ")
    shared = git / (git / "commondir").read_text().strip() if (git / "commondir").is_file() else git
    if (shared / branch).is_file():
        return (shared / branch).read_text().strip()
    packed = (shared / "packed-refs").read_text().splitlines() if (shared / "packed-refs").is_file() else []
    return next((line.split()[0] for line in packed if line.endswith(f" {branch}")), "")
