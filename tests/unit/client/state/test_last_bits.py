"""Frozen weights that other hardware has computed are accepted, and those of a fine-tuned model are not."""

import pytest
import torch

from seamark._auto.trainers.frozen import FrozenWeights
from seamark._base.exceptions import RestartAbort
from seamark._state.last_bits import Sketcher
from seamark._worker.errors.suspects import SUSPECTS
from support.variables import fresh_process, stored

pytestmark = pytest.mark.usefixtures(fresh_process.__name__)


def noise(*shape: int, seed: int = 0) -> torch.Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


def next_bits(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.nextafter(tensor + noise(*tensor.shape, seed=1))


def rotary(frequencies: torch.Tensor) -> torch.Tensor:
    return torch.outer(torch.arange(4096.0), frequencies).cos()


FREQUENCIES, WEIGHT = 0.9 ** torch.arange(32.0), 0.02 * noise(301, 203)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
@pytest.mark.parametrize(
    ("before", "now", "is_near"),
    [
        (rotary(FREQUENCIES), rotary(next_bits(FREQUENCIES)), True),
        (rotary(FREQUENCIES), rotary(FREQUENCIES * 1.001), False),
        (WEIGHT, next_bits(WEIGHT), True),
        (WEIGHT, WEIGHT + 1e-5 * noise(301, 203, seed=2).sign(), False),
        (WEIGHT, WEIGHT.index_add(0, torch.tensor([7]), torch.full((1, 203), 1e-3)), False),
        (WEIGHT, WEIGHT.flip(0), False),
        (WEIGHT, WEIGHT / 0, False),
    ],
    ids=["table", "other table", "seeded", "fine-tuned", "one row", "other order", "infinite"],
)
def test_only_rounding_is_near(before, now, is_near: bool, dtype) -> None:
    sketcher = Sketcher()
    assert sketcher.is_near(now.to(dtype), sketcher.sketch(before.to(dtype))) == is_near


def test_integers_must_be_equal() -> None:
    codes = torch.arange(99)
    assert not Sketcher().is_near(codes, Sketcher().sketch(codes))


def resume(first: FrozenWeights, weights: list[torch.Tensor]) -> None:
    state = stored({"packed": first.packed(), "sketches": first.sketches()})
    FrozenWeights(weights, {id(weights[0]): "model.rotary"}).check(state["packed"], 1, "", state["sketches"])


def test_a_trainer_resumes_with_a_table_of_other_hardware() -> None:
    resume(FrozenWeights([rotary(FREQUENCIES), WEIGHT]), [rotary(next_bits(FREQUENCIES)), WEIGHT])
    assert SUSPECTS.lost == ("model.rotary",)


def test_such_a_table_hides_no_change_of_another_weight() -> None:
    first = FrozenWeights([rotary(FREQUENCIES), merged := WEIGHT.clone()])
    with pytest.raises(RestartAbort):
        resume(first, [rotary(next_bits(FREQUENCIES)), WEIGHT * 1.001])
    merged.data += 0.1
    with pytest.raises(RestartAbort):
        resume(first, [rotary(next_bits(FREQUENCIES)), WEIGHT])
