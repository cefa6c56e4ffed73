"""The folder chooses a test's tier, arguments don't change it, and a long run continues where it has stopped."""

import os
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from support.checkout import ROOT
from support.requirements import require
from support.tiers import TIERS, tier_of


def run_pytest(directory, *arguments):
    env = os.environ | {"PYTHONPATH": str(ROOT / "tests")}
    command = [sys.executable, "-m", "pytest", *arguments]
    return subprocess.run(command, cwd=directory, env=env, capture_output=True, text=True)


@pytest.mark.parametrize(
    ("folder", "tier"),
    [("e2e", 1), ("unit/client", 1), ("unit/client/live/new", 2), ("gpu/smoke", 2), ("integration/new", 3), ("new", 3)],
)
def test_the_folder_chooses_the_tier(folder, tier):
    assert tier_of(Path(folder, "test_it.py")) == tier


def test_the_listed_folders_exist():
    assert [folder for folder in TIERS if not (ROOT / "tests" / folder).is_dir()] == []


def test_options_do_not_change_the_tier():
    listed = run_pytest(ROOT, "--collect-only", "-qq", "-x", "--ignore", "tests/unit").stdout.splitlines()
    assert {line.split("/")[1] for line in listed if line.startswith("tests/")} == {"conformance", "e2e"}


@pytest.mark.parametrize(("ci", "outcome"), [("true", pytest.fail), ("", pytest.skip)], ids=["CI", "elsewhere"])
def test_a_missing_program_fails_only_in_ci(monkeypatch, ci, outcome):
    monkeypatch.setenv("CI", ci)
    with pytest.raises(BaseException, match="no such program") as raised:
        require(None, "no such program")
    assert raised.type is outcome.Exception


@pytest.mark.parametrize("problem", ["AssertionError", "KeyboardInterrupt"])
def test_a_resumed_run_repeats_only_the_tests_that_have_not_passed(tmp_path, problem):
    options = ("-p", "support.resumed_runs", "--resume=record")
    (tmp_path / "test_a.py").write_text("def test_a(): pass")
    (tmp_path / "test_b.py").write_text(f"def test_b(): pass\ndef test_c(): raise {problem}")
    assert run_pytest(tmp_path, *options).returncode != 0
    (tmp_path / "test_b.py").write_text("def test_b(): pass\ndef test_c(): pass")
    assert "1 passed, 2 deselected" in run_pytest(tmp_path, *options).stdout
    assert run_pytest(tmp_path, *options).returncode == 0


def test_no_two_files_have_one_name():
    """pytest could not load both, as with ``--long``. The tests on GPUs always run apart from the others."""
    files = (path for path in (ROOT / "tests").rglob("test_*.py") if not path.is_relative_to(ROOT / "tests/gpu"))
    assert [name for name, count in Counter(path.name for path in files).items() if count > 1] == []
