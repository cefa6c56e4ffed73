"""The optimizers and layers of torchao and bitsandbytes resume to the bits of plain Python."""

from __future__ import annotations

import pytest
import torch
from torch import nn

import seamark
from seamark._state import unchanged
from seamark._state.training_state import TrainingState
from support.one_rank import new_process
from support.variables import stored

optim = pytest.importorskip("torchao.optim")
quantization = pytest.importorskip("torchao.quantization")
bitsandbytes = pytest.importorskip("bitsandbytes")


class MarkedPages(bitsandbytes.optim.PagedAdamW8bit):
    """Managed memory needs a GPU, so ordinary memory stands in for it."""

    def get_state_buffer(self, p, dtype=torch.float32):
        buffer = torch.zeros_like(p, dtype=dtype)
        buffer.is_paged = True
        return buffer

    def prefetch_state(self, p):
        pass


def build(config: str, dtype: torch.dtype, seed: int = 0) -> nn.Module:
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(64, 64), nn.Linear(64, 128)).to(dtype)
    quantization.quantize_(model[:1].requires_grad_(False), getattr(quantization, config)())
    return model


@pytest.mark.parametrize("source", ["memory", "disk"])
@pytest.mark.parametrize(
    ("kind", "config", "dtype"),
    [
        (optim.AdamW8bit, "Int8WeightOnlyConfig", torch.bfloat16),
        (optim.AdamW4bit, "Float8WeightOnlyConfig", torch.bfloat16),
        (optim.AdamWFp8, "Int8DynamicActivationInt8WeightConfig", torch.float32),
        (MarkedPages, "Int8WeightOnlyConfig", torch.float32),
    ],
)
def test_a_resume_has_the_plain_bits(kind, config, dtype, source, memory, tmp_path, monkeypatch):
    monkeypatch.setattr("seamark.inprocess.call_wrapper.CallWrapper.next_place", lambda _: (0, 0))
    # torchao's optimizers would compile for a minute.
    monkeypatch.setattr(torch, "compile", lambda function, **_: function)
    if source == "disk":
        monkeypatch.delenv("SEAMARK_MEMORY_FD")

    def train(steps, directory):
        new_process()
        model = build(config, dtype)
        optimizer = kind(model[1].parameters())
        state = directory and seamark.track(directory, max_overhead=None, model=model, optimizer=optimizer)
        first = state and state.step
        for _ in state.steps(steps) if state else range(steps):
            model(torch.randn(4, 64, dtype=dtype)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
        entry = optimizer.state[model[1].weight]
        forms = [(key, type(value), hasattr(value, "is_paged")) for key, value in entry.items()]
        return model[1].weight.tolist(), forms, first

    *plain, _ = train(8, None)
    train(4, tmp_path)
    assert train(8, tmp_path) == (*plain, 4 if source == "disk" else 3)


def test_a_large_quantized_base_is_left_out_and_compared(monkeypatch):
    monkeypatch.setattr(unchanged, "LEAST_BYTES", 0)

    def frozen(seed):
        model = build("Int8WeightOnlyConfig", torch.float32, seed)
        model[0].bias = None
        state = TrainingState({"model": model}, given_by="track() got")
        return state, unchanged.UnchangedTensors(state, unchanged.sample_frozen([model]))

    state, tensors = frozen(0)
    saved = stored(tensors.left_out_of(state.packed(is_committed=False)))
    assert list(saved["model"]) == ["1.weight", "1.bias"]
    assert frozen(0)[1].put_into(saved, "")["model"].keys() == state.memory()["model"].keys()
    with pytest.raises(unchanged.RunRefused, match=r"the frozen tensor model\.0\.weight"):
        frozen(1)[1].put_into(saved, "")
