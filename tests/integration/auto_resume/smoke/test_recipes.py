"""Generated scripts end as under plain Python: a few fixed seeds, and a small recipe for each known fault."""

import pytest

from recipes.choices import PLAIN, recipe_of
from recipes.runners import started
from recipes.trial import Verdict, try_recipe

pytestmark = pytest.mark.timeout(600)

SMALL = [
    "scaler=overflows accumulation=in_epoch",
    "scaler=overflows optimizers=list",
    "optimizers=by_index",
    "average=late_swa",
    "average=late_ema",
    "stages=new_optimizer scheduler=LambdaLR",
    "optimizer=SparseAdam accumulation=across_epochs zero_grad=in_place",
    "accumulation=in_epoch zero_grad=first skipped_batches=yes",
    "parallelism=fsdp2 stages=in_a_loop optimizer=Adam log=reopened",
    "stages=in_a_loop scheduler=StepLR",
    "loop=next workers=persistent",
    "loop=next data=endless",
    "parallelism=ddp output=dated checkpoints=resumed log=csv handler=flag failure=sigterm second_failure=kill",
    "split=unseeded failure=sigterm",
    "compile=yes evaluation=end scheduler=StepLR failure=no",
]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with started(tmp_path_factory.mktemp("c")) as runners:
        yield runners


@pytest.fixture(scope="module")
def without_daemons(tmp_path_factory):
    with started(tmp_path_factory.mktemp("f"), has_daemons=False) as runners:
        yield runners


@pytest.mark.parametrize("seed", [103, 139])
def test_a_fixed_seed(cluster, tmp_path, seed):
    # A fork server would import torch again after each restart, so only test_found_seeds.py has one.
    recipe = recipe_of(seed, trainer="no", rollback="short", device="cpu", start_method="fork")
    assert try_recipe(cluster, tmp_path, recipe, seed) == Verdict()


@pytest.mark.parametrize("choices", SMALL)
def test_a_small_recipe(without_daemons, tmp_path, choices):
    recipe = PLAIN | {"failure": "kill"} | dict(word.split("=") for word in choices.split())
    # This seed puts the failure into the third epoch.
    assert try_recipe(without_daemons, tmp_path, recipe, 3) == Verdict()
