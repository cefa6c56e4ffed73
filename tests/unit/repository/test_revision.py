"""The commit that a daemon reports is the one it was built from."""

from __future__ import annotations

import subprocess
from pathlib import Path

from seamarkd.revision import BUILT, DIGITS, revision


def git(place: Path, *arguments: str) -> str:
    who = ("-c", "user.name=n", "-c", "user.email=e")
    done = subprocess.run(["git", *who, *arguments], cwd=place, capture_output=True, text=True, check=True)
    return done.stdout.strip()


def test_the_revision_is_read_from_a_checkout_a_worktree_and_packed_references(tmp_path: Path) -> None:
    root, other = tmp_path / "root", tmp_path / "other"
    root.mkdir()
    git(root, "init", "--initial-branch", "main")

    def found(place: Path) -> str:
        return revision(place / "daemons" / "seamarkd")

    assert found(root) == "", "before the first commit"
    git(root, "commit", "--allow-empty", "--message", "first")
    first = git(root, "rev-parse", "HEAD")[:DIGITS]
    git(root, "worktree", "add", "-b", "topic/one", str(other))
    git(other, "commit", "--allow-empty", "--message", "second")
    second = git(other, "rev-parse", "HEAD")[:DIGITS]
    assert (found(root), found(other)) == (first, second)
    git(root, "pack-refs", "--all")
    assert (found(root), found(other)) == (first, second)
    git(root, "checkout", "--detach", second)
    assert found(root) == second


def test_the_revision_of_a_wheel_is_read_from_its_build_file(tmp_path: Path) -> None:
    package = tmp_path / "lib" / "seamarkd"
    package.mkdir(parents=True)
    assert revision(package) == ""
    (package / BUILT).write_text("754897f60c\n")
    assert revision(package) == "754897f60c"
