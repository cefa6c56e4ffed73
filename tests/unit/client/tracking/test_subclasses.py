"""Trainings whose state has tensor subclasses, paged tensors or pickles. The right bits are those of plain Python."""

from __future__ import annotations

import copy
import dataclasses
import enum
import functools
import math
import os
import pickle
import sys
import types
from typing import NamedTuple

import pytest
import torch
from torch import nn

import seamark
from seamark._auto.trainers.frozen import FrozenWeights
from seamark._engine.bad_steps.verdicts import BadStep
from seamark._state.encoding import bytes_of
from seamark._state.extra_state import RECIPES, TRUST, load_extra_state
from seamark._state.finite import Scan
from seamark._state.resharding import Indivisible, NewPart
from seamark._state.state_dicts import to_builtin
from seamark._state.subclasses import FORM, load_parts, with_wrappers
from seamark._state.training_state import TrainingState
from seamark._torch.tensors import parts_of
from support.one_rank import new_process
from support.variables import stored, through_a_fault


class Rounding(enum.Enum):
    NEAREST = 1


class Limits(NamedTuple):
    top: int


@dataclasses.dataclass(frozen=True)
class Recipe:
    rounding: Rounding = Rounding.NEAREST
    limits: Limits = Limits(127)  # noqa: RUF009
    dtype: torch.dtype = torch.int8


class Opaque(torch.Tensor):
    """A wrapper that does not tell its inner tensors, and has only the operator that a parameter needs."""

    __torch_function__ = torch._C._disabled_torch_function_impl

    def __new__(cls, values):
        return torch.Tensor._make_wrapper_subclass(cls, values.shape, dtype=values.dtype)

    def __init__(self, values):
        self.recipe = Recipe()
        self.codes = torch.zeros(values.shape, dtype=self.recipe.dtype)
        self.scale = torch.ones(1)
        self.offset = None
        self.write(values)

    def write(self, values):
        self.scale.copy_(values.abs().max().clamp(min=1e-9) / self.recipe.limits.top)
        self.codes.copy_((values / self.scale).round())

    def read(self):
        return self.codes * self.scale + (0 if self.offset is None else self.offset)

    @classmethod
    def __torch_dispatch__(cls, function, _, arguments, named=None):
        if function is not torch.ops.aten.detach.default:
            raise NotImplementedError(function)
        alias = cls.__new__(cls, arguments[0])
        vars(alias).update(vars(arguments[0]))
        return alias


class Quantized(Opaque):
    def __tensor_flatten__(self):
        return ["codes", "scale"] + ["offset"] * (self.offset is not None), self.recipe


class LowBitMomentum(torch.optim.Optimizer):
    def __init__(self, weights):
        super().__init__(weights, {"lr": 0.1})

    @torch.no_grad()
    def step(self):
        for weight in self.param_groups[0]["params"]:
            if not self.state[weight]:
                self.state[weight]["momentum"] = Quantized(torch.zeros_like(weight))
            momentum = self.state[weight]["momentum"]
            momentum.write(0.9 * momentum.read() + weight.grad)
            weight -= 0.1 * momentum.read()


class Net(nn.Linear):
    def __init__(self):
        torch.manual_seed(0)
        super().__init__(8, 8)
        self.base = nn.Parameter(Quantized(torch.randn(8, 8)), requires_grad=False)
        self.register_buffer("average", Quantized(torch.zeros(8)))

    def forward(self, inputs):
        self.average.write(0.5 * self.average.read() + inputs.mean(0))
        return super().forward(inputs @ self.base.read() - self.average.read())


@pytest.fixture(autouse=True)
def _one_place(monkeypatch):
    monkeypatch.setattr("seamark.inprocess.call_wrapper.CallWrapper.next_place", lambda _: (0, 0))


def train(steps, directory, *, is_tracked=True, spoil=lambda step, optimizer: None):
    new_process()
    model = Net()
    optimizer = LowBitMomentum([model.weight, model.bias])
    state = is_tracked and seamark.track(directory, max_overhead=None, model=model, optimizer=optimizer)
    first = state and state.step
    for step in state.steps(steps) if state else range(steps):
        model(torch.randn(4, 8)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if step == 1:
            model.base.offset = torch.full((1,), 0.25)
            model.base.scale.mul_(0.5)
        spoil(step, optimizer)
    return model.weight.tolist(), first


@pytest.mark.parametrize(("source", "first"), [("memory", 3), ("disk", 4)])
def test_wrappers_in_weights_buffers_and_optimizers_resume_to_the_plain_bits(
    source, first, memory, tmp_path, monkeypatch
):
    if source == "disk":
        monkeypatch.delenv("SEAMARK_MEMORY_FD")
    plain, _ = train(8, None, is_tracked=False)
    train(4, tmp_path)
    assert train(8, tmp_path) == (plain, first)


def test_nan_inside_of_a_wrapper_is_a_bad_step(memory):
    def spoil(step, optimizer):
        if step == 4:
            next(iter(optimizer.state.values()))["momentum"].scale.fill_(math.nan)

    plain, _ = train(8, None, is_tracked=False)
    with pytest.raises(BadStep, match="step 4"):
        train(8, None, spoil=spoil)
    assert train(8, None)[0] == plain


def test_the_scan_skips_what_it_cannot_read():
    freed = torch.ones(4)
    freed.untyped_storage().resize_(0)
    odd = [Opaque(torch.ones(2)), torch.ones(2, device="meta"), freed, torch.eye(2).to_sparse()]
    assert Scan(dict(enumerate([*odd, torch.tensor([math.inf])]))).result() == [4]


def test_a_wrapper_without_inner_tensors_is_refused():
    with pytest.raises(TypeError, match=r"Opaque: only an importable subclass with __tensor_flatten__"):
        stored(to_builtin({"momentum": Opaque(torch.ones(2))}))


def test_a_wrapper_is_rebuilt_without_the_code_of_its_class(monkeypatch):
    original = Quantized(torch.arange(4.0))
    saved = stored(to_builtin(original))
    monkeypatch.setattr(Opaque, "__init__", None)
    made = with_wrappers(saved)
    assert (type(made), made.recipe, type(made.recipe.limits)) == (Quantized, Recipe(), Limits)
    assert torch.equal(made.read(), original.read())


@pytest.mark.parametrize("form", ["wrapper", "dataclass", "tuple", "enum"])
@pytest.mark.parametrize("name", [("builtins", "print"), ("types", "SimpleNamespace"), ("this", "Tensor")])
def test_a_state_that_names_anything_else_is_refused(form, name):
    with pytest.raises(TypeError, match="the script has imported no"):
        with_wrappers(to_builtin(Quantized(torch.ones(2))) | {FORM: form, "class": name})
    assert "this" not in sys.modules


def test_a_load_removes_an_inner_tensor_that_came_later():
    tensor = Quantized(torch.ones(2))
    saved = stored(parts_of(tensor))
    tensor.offset = torch.ones(1)
    load_parts(tensor, saved)
    assert tensor.offset is None


def stepped():
    model = Net()
    optimizer = LowBitMomentum([model.weight, model.bias])
    model(torch.randn(4, 8)).sum().backward()
    optimizer.step()
    return TrainingState({"model": model, "optimizer": optimizer}, given_by="track() got")


def test_a_load_keeps_the_addresses_of_inner_tensors():
    state = stepped()
    saved = stored(state.packed(is_committed=False))
    entry = state.objects["optimizer"].state[state.objects["model"].weight]
    codes = entry["momentum"].codes
    expected = codes.clone()
    codes.zero_()
    state.load(saved, is_borrowed=True)
    assert state.objects["optimizer"].state[state.objects["model"].weight]["momentum"].codes is codes
    assert torch.equal(codes, expected)


def test_a_quantized_state_is_not_resharded():
    saved = stepped().packed(is_committed=False)
    NewPart(saved).add(saved)
    half = saved | {"model": saved["model"] | {"weight": saved["model"]["weight"][:4]}}
    with pytest.raises(Indivisible, match=r"has quantized its own part of model\.weight"):
        NewPart(half).add(saved)


def test_wrappers_in_variables_are_restored():
    def change(root):
        root["average"].write(torch.arange(3.0))
        root["best"] = Quantized(-torch.arange(3.0))

    root = through_a_fault(lambda: {"average": Quantized(torch.zeros(3))}, change)
    assert torch.equal(root["average"].read(), Quantized(torch.arange(3.0)).read())
    assert torch.equal(root["best"].read(), -root["average"].read())


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_frozen_weight_with_another_layout_is_sampled_in_place(dtype):
    weight = torch.randn(5, 3, 7, 3, generator=torch.Generator().manual_seed(0)).to(dtype)
    other = weight.contiguous(memory_format=torch.channels_last)
    frozen = FrozenWeights([other])
    assert torch.equal(frozen.packed()[2], bytes_of(weight)[weight.nbytes // 2 :][:64])
    # A copy that was kept would not show this.
    other.data.zero_()
    assert not frozen.packed()[2].any()


# --- stand-ins for libraries that need a GPU -------------------------------------------------------------------


class PagedMomentum(torch.optim.Optimizer):
    """Has the interface of bitsandbytes' paged optimizers. Ordinary memory stands in for managed memory."""

    is_paged = True

    def __init__(self, weights):
        super().__init__(weights, {})

    def check_overrides(self):
        pass

    def init_state(self, group, weight, group_number, number):
        self.state[weight] = {"step": 0, "state1": torch.zeros_like(weight)}
        self.state[weight]["state1"].is_paged = True

    def load_state_dict(self, state):
        assert not any("state1" in entry for entry in state["state"].values()), "this would go to the GPU"
        super().load_state_dict(copy.deepcopy(state))


def test_paged_state_stays_paged():
    first, second = (nn.Linear(2, 2) for _ in range(2))
    saving, loading = PagedMomentum(first.parameters()), PagedMomentum(second.parameters())
    saving.init_state(None, first.weight, 0, 0)
    saving.state[first.weight]["state1"].fill_(3)
    saving.state[first.weight]["step"] = 7
    saved = stored(TrainingState({"model": first, "optimizer": saving}).packed())
    TrainingState({"model": second, "optimizer": loading}).load(saved, is_borrowed=True)
    (entry,) = loading.state.values()
    assert (entry["state1"].is_paged, entry["state1"].unique().tolist(), entry["step"]) == (True, [3], 7)


@dataclasses.dataclass
class DelayedScaling:
    __module__ = RECIPES
    margin: int = 0
    amax_compute_algo: object = "max"


class Fp8Layer(nn.Module):
    """Loads its extra state as Transformer Engine 2.18 does."""

    def set_extra_state(self, state):
        if os.environ.get(TRUST) != "1":
            raise RuntimeError(f"set {TRUST}=1")
        self.loaded = pickle.loads(state.numpy().tobytes())


def pickled(value):
    return torch.frombuffer(bytearray(pickle.dumps(value)), dtype=torch.uint8)


@pytest.fixture
def layer(monkeypatch):
    for name in ("transformer_engine", "transformer_engine.common", RECIPES):
        monkeypatch.setitem(sys.modules, name, types.ModuleType(name))
    sys.modules[RECIPES].DelayedScaling = DelayedScaling
    return Fp8Layer()


class Call:
    def __init__(self, function, *arguments):
        self.call = function, arguments

    def __reduce__(self):
        return self.call


def test_a_pickle_of_tensors_and_a_recipe_is_trusted_for_one_call(layer):
    load_extra_state(layer, pickled({"recipe": DelayedScaling(2), "scale_fwd": torch.arange(3.0)}))
    assert (layer.loaded["recipe"], layer.loaded["scale_fwd"].tolist()) == (DelayedScaling(2), [0, 1, 2])
    assert TRUST not in os.environ


@pytest.mark.parametrize(
    ("saved", "loaded"), [(pickled, pickled), (math.sqrt, math.sqrt), (functools.partial(max, key=abs), "max")]
)
def test_a_recipe_with_a_function_of_its_own_is_loaded(layer, saved, loaded):
    load_extra_state(layer, pickled({"recipe": DelayedScaling(2, saved)}))
    assert layer.loaded["recipe"] == DelayedScaling(2, loaded)


def test_nothing_that_a_recipe_names_is_called(layer, tmp_path):
    call = Call(os.mkdir, str(tmp_path / "made"))
    load_extra_state(layer, pickled({"recipe": DelayedScaling(2, call)}))
    with pytest.raises(RuntimeError, match=r"the pickle names posix\.mkdir"):
        load_extra_state(layer, pickled({"recipe": DelayedScaling(call)}))
    assert not (tmp_path / "made").exists()


def test_a_pickle_with_a_function_outside_of_a_recipe_is_not_trusted():
    with pytest.raises(RuntimeError, match=rf"set {TRUST}=1 \(the pickle names math.sqrt"):
        load_extra_state(Fp8Layer(), pickled({"amax_compute_algo": math.sqrt}))
