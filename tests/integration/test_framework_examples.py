"""The examples of docs/frameworks.md train the same parameters, whatever happens to a rank."""

from __future__ import annotations

from pathlib import Path

import pytest
from standalone import HERE, standalone

from shared_imports import MODULES

pytestmark = pytest.mark.inprocess

STEPS = {"transformers": 30, "Lightning": 32, "Accelerate": 30}
EXAMPLES = tuple(STEPS)
PRELOAD = ("--preload", MODULES["frameworks"])
"""Importing the frameworks takes seconds."""
ANY_FAILED = ("--restart-policy", "any-failed")


def trained(home: Path, *examples: str, options: tuple[str, ...] = (), repeated: int = 5) -> dict[str, set[str]]:
    """By example, the digests of the parameters on all ranks."""
    arguments = (str(home / "out"), *examples, *(["--unwrapped"] if options == ANY_FAILED else []))
    options = ("--nproc-per-node", "2", *PRELOAD, *options)
    with standalone(home, *options, script=HERE / "train_framework.py", arguments=arguments) as run:
        assert run.finish(170.0) == 0, run.text() + run.logs()
        for name in EXAMPLES:
            steps = [one for one in run.reports(0) if one["event"] == "step" and one["example"] == name]
            assert len(steps) <= STEPS[name] + repeated, f"{name}: steps before the last checkpoint were repeated"
        done = [one for rank in range(2) for one in run.reports(rank) if one["event"] == "done"]
    return {name: {one["sha256"] for one in done if one["example"] == name} for name in EXAMPLES}


@pytest.fixture(scope="module")
def calm(tmp_path_factory: pytest.TempPathFactory) -> dict[str, set[str]]:
    found = trained(tmp_path_factory.mktemp("t"), *EXAMPLES)
    assert all(len(digests) == 1 for digests in found.values()), found
    return found


@pytest.mark.timeout(400)
def test_a_fault_in_each_example_changes_no_parameter(tmp_path: Path, calm: dict[str, set[str]]) -> None:
    assert trained(tmp_path, "transformers:kill", "Lightning:raise", "Accelerate:kill") == calm


@pytest.mark.timeout(400)
def test_a_rank_saves_its_last_step_before_its_host_goes_away(tmp_path: Path, calm: dict[str, set[str]]) -> None:
    found = trained(tmp_path, "transformers:term", "Lightning:term", repeated=0)
    assert found == {**calm, "Accelerate": set()}


@pytest.mark.proof
@pytest.mark.timeout(400)
@pytest.mark.parametrize("options", [(), ANY_FAILED], ids=["in-place", "any-failed"])
@pytest.mark.parametrize("fault", ["kill", "raise"])
@pytest.mark.parametrize("name", EXAMPLES)
def test_each_fault_changes_no_parameter(
    tmp_path: Path, calm: dict[str, set[str]], name: str, fault: str, options: tuple[str, ...]
) -> None:
    assert trained(tmp_path, f"{name}:{fault}", options=options)[name] == calm[name]
