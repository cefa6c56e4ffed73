"""With bf16 and fp16, DeepSpeed has the bits of torchrun under ``--auto-resume``. This needs DeepSpeed."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.around_deepspeed import check_failures
from support.proofs import size
from support.unchanged_scripts import train_plainly
from support.with_deepspeed import FRAMEWORK, SCRIPT, check_engines, check_kills, needs_deepspeed, skipped_steps

pytestmark = [pytest.mark.gpus(2), pytest.mark.timeout(600), needs_deepspeed]


@pytest.mark.proof
def test_an_engine_goes_on_from_the_state_of_another_or_is_refused() -> None:
    check_engines()


@pytest.mark.proof
@pytest.mark.parametrize("kind", size([], ["zero1 own fp16 peft"]))
def test_faults_change_no_step_and_no_log(home: Path, monkeypatch: pytest.MonkeyPatch, kind: str) -> None:
    monkeypatch.setenv("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
    plain = train_plainly(home / "plain", [SCRIPT, *kind.split()])
    assert (skipped_steps(plain) > 2) == ("fp16" in kind)
    check_kills(home, kind, plain, "--preload", FRAMEWORK)


@pytest.mark.proof
@pytest.mark.timeout(900)
@pytest.mark.parametrize("kind", size([], ["zero2 fp16", "zero3 fp16"]))
def test_failures_change_nothing_in_a_custom_loop_with_skipped_steps(home: Path, kind: str) -> None:
    *_, (*_, skipped), _ = check_failures(home, kind, "numpy,torch,torch._dynamo")[0]["history"]
    assert skipped > 2
