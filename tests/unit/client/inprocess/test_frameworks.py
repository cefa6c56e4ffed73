"""Accelerate keeps no state of a destroyed process group."""

from __future__ import annotations

import sys

import pytest

from seamark.inprocess.frameworks import forget_process_group, who_made_a_group


def test_the_shared_state_of_accelerate_is_reset_with_the_process_group(monkeypatch: pytest.MonkeyPatch) -> None:
    accelerate = pytest.importorskip("accelerate")
    for name in ("RANK", "LOCAL_RANK", "WORLD_SIZE"):
        monkeypatch.delenv(name, raising=False)
    before = accelerate.Accelerator(cpu=True, gradient_accumulation_steps=2)
    assert "TrainingArguments" in who_made_a_group()
    singletons = accelerate.state.AcceleratorState, accelerate.state.PartialState, accelerate.state.GradientState
    assert all(singleton._shared_state for singleton in singletons)
    forget_process_group()
    assert not any(singleton._shared_state for singleton in singletons)
    assert accelerate.Accelerator(cpu=True).state is not before.state


def test_accelerate_is_not_imported_for_a_script_that_does_not_use_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, "accelerate.state", raising=False)
    forget_process_group()
    assert who_made_a_group() == ""
    assert "accelerate.state" not in sys.modules
