"""Accelerate keeps nothing of a process group that is gone."""

from __future__ import annotations

import sys

import pytest

from seamark.inprocess.frameworks import forget_process_group, who_made_a_group


def test_accelerate_finds_out_anew_where_it_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    accelerate = pytest.importorskip("accelerate")
    for name in ("RANK", "LOCAL_RANK", "WORLD_SIZE"):
        monkeypatch.delenv(name, raising=False)
    before = accelerate.Accelerator(cpu=True, gradient_accumulation_steps=2)
    assert "TrainingArguments" in who_made_a_group()
    singletons = accelerate.state.AcceleratorState, accelerate.state.PartialState, accelerate.state.GradientState
    assert all(one._shared_state for one in singletons)
    forget_process_group()
    assert not any(one._shared_state for one in singletons)
    assert accelerate.Accelerator(cpu=True).state is not before.state


def test_a_script_without_accelerate_pays_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, "accelerate.state", raising=False)
    forget_process_group()
    assert who_made_a_group() == ""
    assert "accelerate.state" not in sys.modules
