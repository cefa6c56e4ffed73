"""The examples of docs/frameworks.md on GPUs over NCCL train the same parameters, whatever happens to a rank."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.framework_examples import (
    ANY_FAILED,
    EXAMPLES,
    NO_CHANCE,
    old_accelerate_loop,
    trained,
    unported_accelerate,
)
from support.proofs import size

pytestmark = [pytest.mark.gpus(2), pytest.mark.timeout(400)]

ON_GPUS = {"use_cpu=True, ": "", 'accelerator="cpu"': 'accelerator="gpu"', "Accelerator(cpu=True)": "Accelerator()"}
DETERMINISTIC = {"import torch\n": "import torch\ntorch.use_deterministic_algorithms(True)\n"}
"""Otherwise some kernels of a real GPU, such as those of attention, add up in any order."""
FP16 = {
    "import set_seed": "import GradScalerKwargs, set_seed",
    "(cpu=True)": '(mixed_precision="fp16", kwargs_handlers=[GradScalerKwargs(growth_interval=3)])',
}
"""The scale grows so fast that the gradients overflow again and again."""
ONE_IN_EACH = ["transformers:kill", "Lightning:raise", "Accelerate:raise"]
EACH_ALONE = [[f"{name}:{fault}"] for name in EXAMPLES for fault in ("kill", "raise")]


@pytest.fixture(autouse=True)
def _deterministic_cublas(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CUBLAS_WORKSPACE_CONFIG", ":4096:8")


@pytest.mark.slow
@pytest.mark.proof
@pytest.mark.parametrize("policy", size(["in-place"], ["in-place", "any-failed"]))
@pytest.mark.parametrize("faults", size([ONE_IN_EACH], EACH_ALONE), ids=" ".join)
def test_a_fault_in_an_example_changes_no_parameter(home: Path, faults: list[str], policy: str) -> None:
    options = ANY_FAILED if policy == "any-failed" else ()
    names = [fault.partition(":")[0] for fault in faults]
    calm = trained(home / "calm", *names, changes=ON_GPUS | DETERMINISTIC)
    assert all(len(calm[name]) == 1 for name in names), calm
    assert trained(home / "faults", *faults, options=options, changes=ON_GPUS | DETERMINISTIC) == calm


@pytest.mark.slow
def test_accelerate_with_fp16_trains_the_bits_of_the_unported_script(home: Path) -> None:
    digest, skipped = unported_accelerate("--fp16")
    assert min(skipped) < 13 < 20 < max(skipped), "steps overflow before and after the fault"
    for name, example in (("calm", "Accelerate"), ("kill", "Accelerate:kill")):
        assert trained(home / name, example, changes=FP16 | NO_CHANCE)["Accelerate"] == {digest}, name


def test_fp16_in_an_accelerate_loop_without_live_state_is_refused(home: Path) -> None:
    terminal = old_accelerate_loop(home)
    assert "accelerator.backward() scales the gradients" in terminal
    assert "live_state(" in terminal
