"""Random tests draw the same values in each run, unless a seed or ``--long`` asks for others."""

import os
import subprocess
import sys

import pytest

from support.checkout import ROOT

CONFTEST = """
def pytest_addoption(parser):
    parser.addoption("--long", action="store_true")
"""
TESTS = """
import os, random
from hypothesis import given, strategies

if "LOADS_MORE" in os.environ:
    import literals

@given(strategies.integers())
def test_property(number):
    print("drawn by Hypothesis:", number)
    assert "FAILS" not in os.environ

def test_global_generator():
    print("drawn by random:", random.random())
"""


@pytest.fixture
def draw(tmp_path):
    """Runs the two tests, and returns the values of Hypothesis and those of the global generator."""
    (tmp_path / "conftest.py").write_text(CONFTEST)
    (tmp_path / "test_it.py").write_text(TESTS)
    (tmp_path / "literals.py").write_text(f"NUMBERS = {list(range(5000, 5050))}")

    def run(*options, **variables):
        command = [sys.executable, "-m", "pytest", "-s", "-p", "support.seeding", *options]
        env = {"PATH": os.environ["PATH"], "PYTHONPATH": str(ROOT / "tests"), **variables}
        output = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True).stdout
        lines = output.splitlines()
        return [[line for line in lines if f"drawn by {source}:" in line] for source in ("Hypothesis", "random")]

    return run


def test_only_a_seed_or_the_long_form_changes_the_values(draw):
    usual = draw()
    assert all(usual)
    assert draw(CI="true", LOADS_MORE="1") == usual
    assert draw("--long", SEAMARK_SEED="0") == usual
    for other in (draw(SEAMARK_SEED="17"), draw("--long")):
        assert all(other)
        assert all(values not in usual for values in other)


def test_a_failure_leaves_no_examples_for_the_next_run(draw, tmp_path):
    assert all(draw("--long", FAILS="1"))
    assert not (tmp_path / ".hypothesis/examples").exists()
