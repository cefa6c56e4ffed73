"""Which values of a training and of its files ``seamark verify`` compares."""

from __future__ import annotations

import copy
from pathlib import Path

import numpy as np
import pytest
import safetensors.torch
import torch
from torch import nn

from seamark._verifying.objects import RARE_SCHEDULES, Objects
from seamark._verifying.output_files import written_files


@pytest.fixture
def objects(monkeypatch: pytest.MonkeyPatch) -> Objects:
    """It changes classes of torch, which are restored afterwards."""
    monkeypatch.setattr(nn.Module, "__setstate__", nn.Module.__setstate__)
    for kind in (nn.Module, *RARE_SCHEDULES):
        monkeypatch.setattr(kind, "__init__", kind.__init__)
    return Objects()


def test_a_copy_of_the_model_that_no_optimizer_trains_is_compared_too(objects: Objects) -> None:
    model = nn.Linear(2, 1, bias=False)
    average = copy.deepcopy(model)
    optimizer = torch.optim.SGD(model.parameters())
    before = objects.after_step(optimizer, None)
    average.weight.data += 1
    (changed,) = [name for name, value in objects.after_step(optimizer, None).items() if value != before[name]]
    assert changed.startswith("parameter weight of the Linear from test_verify_objects.py:")


def test_a_text_in_the_settings_of_an_optimizer_is_compared(objects: Objects) -> None:
    optimizer = torch.optim.SGD([{"params": [nn.Parameter(torch.ones(1))], "phase": "warmup"}])
    assert objects.before_step(optimizer, None)["phase of SGD"].exact == "'warmup'"


def test_of_a_file_with_weights_only_these_are_compared_and_of_others_all_numbers(tmp_path: Path) -> None:
    torch.save({"weight": torch.ones(2), "lines_logged": 7}, tmp_path / "last.pt")
    torch.save({"generator": torch.get_rng_state(), "step": 7}, tmp_path / "generators.pt")
    safetensors.torch.save_file({"bias": torch.ones(2)}, tmp_path / "model.safetensors")
    np.savez(tmp_path / "counts.npz", seen=np.arange(3), names=np.array(["a"]))
    (tmp_path / "torn.pt").write_bytes(b"PK")
    (tmp_path / "log.txt").write_text("7")
    found = {
        name: list(values)
        for name, values in written_files(str(tmp_path), str(tmp_path), (), with_tables=False).items()
    }
    assert found == {"counts.npz": ["seen"], "last.pt": ["weight"], "model.safetensors": ["bias"]}
