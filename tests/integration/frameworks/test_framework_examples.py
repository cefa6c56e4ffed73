"""The examples of docs/frameworks.md train the same parameters, whatever happens to a rank."""

from __future__ import annotations

import re
import textwrap
from pathlib import Path

import pytest

from support.framework_examples import (
    ANY_FAILED,
    EXAMPLES,
    NO_CHANCE,
    PAGE,
    trained,
    unported_accelerate,
)

pytestmark = pytest.mark.inprocess


@pytest.fixture(scope="module")
def calm(tmp_path_factory: pytest.TempPathFactory) -> dict[str, set[str]]:
    found = trained(tmp_path_factory.mktemp("t"), *EXAMPLES)
    assert all(len(digests) == 1 for digests in found.values()), found
    return found


@pytest.mark.timeout(400)
def test_a_fault_in_each_example_changes_no_parameter(tmp_path: Path, calm: dict[str, set[str]]) -> None:
    assert trained(tmp_path, "transformers:kill", "Lightning:raise", "Accelerate:kill") == calm


@pytest.mark.long
@pytest.mark.timeout(400)
def test_a_rank_saves_its_last_step_before_its_host_goes_away(tmp_path: Path, calm: dict[str, set[str]]) -> None:
    found = trained(tmp_path, "transformers:term", "Lightning:term", repeated=0)
    assert found == {**calm, "Accelerate": set()}


@pytest.mark.long
def test_accelerate_trains_the_bits_of_the_unported_script(tmp_path: Path) -> None:
    """Its schedule steps once for each rank."""
    digest, _ = unported_accelerate()
    assert trained(tmp_path, "Accelerate:kill", changes=NO_CHANCE)["Accelerate"] == {digest}


@pytest.mark.long
def test_accelerate_adds_up_gradients_as_the_unported_script_does(tmp_path: Path) -> None:
    """An epoch has 8 batches, so its last step has only two."""
    plain, adding = re.findall(r"^ *for step in live.steps.*?live.commit.*?\n", PAGE.read_text(), re.M | re.S)
    changes = {plain: textwrap.indent(adding, "    "), "(cpu=True)": "(cpu=True, gradient_accumulation_steps=3)"}
    digest, _ = unported_accelerate("--accumulate")
    assert trained(tmp_path, "Accelerate:kill", changes=NO_CHANCE | changes)["Accelerate"] == {digest}


@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.parametrize("policy", ["in-place", "any-failed"])
@pytest.mark.parametrize("fault", ["kill", "raise"])
@pytest.mark.parametrize("name", EXAMPLES)
def test_each_fault_changes_no_parameter(
    tmp_path: Path, calm: dict[str, set[str]], name: str, fault: str, policy: str
) -> None:
    options = ANY_FAILED if policy == "any-failed" else ()
    assert trained(tmp_path, f"{name}:{fault}", options=options)[name] == calm[name]
