"""Python's own tests have the same outcomes under ``--auto-resume``, with their loops rewritten, as without it."""

from __future__ import annotations

import importlib.util
import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from support.proofs import size
from support.standalone import SEAMARK
from support.trials import SCRIPTS

pytestmark = pytest.mark.timeout(900)

MODULES = [
    # The language.
    "grammar", "scope", "class", "super", "generators", "genexps", "listcomps", "yield_from", "named_expressions",
    "exceptions", "raise", "with", "patma", "frame", "funcattrs", "module",
    # Iterators and lifetimes.
    "iter", "iterlen", "enumerate", "range", "list", "tuple", "dict", "deque", "ordered_dict", "weakset", "contextlib",
    # Imports and files.
    "runpy", "pkgutil", "copy", "glob", "tempfile", "fileinput", "csv",
]  # fmt: skip
SEES_HOOKS = re.compile("recursion|_trace|tracing|sneaky_frame", re.IGNORECASE)
"""Matches the tests that may differ, because tracers, callbacks and the recursion limit see the hooks' frames."""


@pytest.fixture(scope="module")
def folder(tmp_path_factory) -> Path:
    """A directory with a copy of the ``test`` package. In its installed place, no loop would be rewritten."""
    if not (importlib.util.find_spec("test") and (found := importlib.util.find_spec("test.test_grammar"))):
        pytest.skip("this Python has no test suite: on Debian, use scripts/provision.sh python-tests")
    copy = tmp_path_factory.mktemp("suite")
    shutil.copytree(Path(found.origin).parent, copy / "test", ignore=shutil.ignore_patterns("__pycache__"))
    return copy


def outcome(work: Path, launcher: list[str], place: str, folder: Path) -> dict:
    # Some modules are packages in later releases.
    modules = [f"test.test_{name}" for name in MODULES if list(folder.glob(f"test/test_{name}*"))]
    command = [*launcher, SCRIPTS / "python_tests.py", place, folder, *modules]
    done = subprocess.run(command, cwd=work, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads((work / "outcome.json").read_text())


@pytest.fixture(scope="module")
def plain(tmp_path_factory, folder: Path) -> dict:
    found = outcome(tmp_path_factory.mktemp("plain"), [sys.executable], "before", folder)
    assert found["run"] - len(found["failed"]) > 1000
    return found


@pytest.mark.proof
@pytest.mark.parametrize("place", size(["step 3"], ["before", "step 3", "after"]))
def test_the_same_tests_pass_as_under_plain_python(tmp_path: Path, folder: Path, plain: dict, place: str) -> None:
    found = outcome(tmp_path, [*SEAMARK, "run", "--standalone", "--require-resume"], place, folder)
    differing = sorted(name for name in found["failed"].keys() ^ plain["failed"].keys() if not SEES_HOOKS.search(name))
    assert not differing, "\n".join(f"{name}\n{found['failed'].get(name)}" for name in differing)
    assert found["run"] == plain["run"]
