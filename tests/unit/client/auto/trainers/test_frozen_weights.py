"""The checksum of frozen weights that are quantized."""

from __future__ import annotations

import pytest
import torch

from seamark._auto.trainers.frozen import FrozenWeights
from seamark._base.exceptions import RestartAbort

quantization = pytest.importorskip("torchao.quantization")


@pytest.mark.parametrize("config", ["Int8WeightOnlyConfig", "Float8WeightOnlyConfig"])
def test_a_base_that_torchao_has_quantized_is_recognised(config: str) -> None:
    def frozen(seed: int) -> FrozenWeights:
        torch.manual_seed(seed)
        model = torch.nn.Sequential(torch.nn.Linear(64, 64, bias=False, dtype=torch.bfloat16))
        quantization.quantize_(model, getattr(quantization, config)())
        return FrozenWeights(model.parameters())

    frozen(0).check(frozen(0).packed(), 1, "")
    with pytest.raises(RestartAbort, match="frozen weights differ from"):
        frozen(1).check(frozen(0).packed(), 1, "")
