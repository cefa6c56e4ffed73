"""The generator of training scripts chooses all trainers and long rollbacks, and measures the rollbacks."""

import itertools
from collections import Counter

import pytest

from recipes.choices import OUTPUTS, TABLES, described, is_valid, outputs_of, recipe_of, writers_in
from recipes.rollbacks import Rollback, rollbacks, summary
from recipes.script import script_of, statements

SEEDS = range(5000, 5200)


@pytest.fixture(scope="module")
def recipes():
    return [recipe_of(seed) for seed in SEEDS]


def test_each_trainer_has_many_scripts_and_most_of_them_aim_at_a_long_rollback(recipes):
    counts = Counter((recipe["trainer"], recipe["rollback"]) for recipe in recipes)
    assert all(map(is_valid, recipes))
    for trainer in TABLES:
        assert counts[trainer, "long"] > 1.5 * counts[trainer, "short"] > 0


def test_each_script_is_python(recipes):
    assert all(statements(script_of(recipe)) for recipe in recipes[:60])


def test_the_scripts_of_each_trainer_start_their_workers_in_both_ways(recipes):
    with_workers = [recipe for recipe in recipes if recipe["workers"] != "no"]
    drawn = {(recipe["trainer"], recipe["start_method"]) for recipe in with_workers}
    assert drawn == set(itertools.product(TABLES, ["fork", "forkserver"]))
    assert all(f'"{recipe["start_method"]}"' in script_of(recipe) for recipe in with_workers[:30])


def test_a_seed_can_still_give_its_choices_of_release_0_5_0():
    assert described(recipe_of(731034, trainer="no", rollback="short")) == (
        "loop=next structure=functions place=package stages=new_optimizer accumulation=across_epochs scaler=overflows "
        "optimizers=list optimizer=RAdam second_optimizer=Adam scheduler=MultiplicativeLR average=late_ema "
        "data=endless split=unseeded evaluation=end checkpoints=rotated log=open output=refusing failure=kill "
        "second_failure=exception"
    )


def test_given_choices_rule_out_the_trainers_and_rollbacks_that_lack_them():
    chosen = [recipe_of(seed, device="gpu", failure="sigterm") for seed in SEEDS[:20]]
    assert {(recipe["trainer"], recipe["rollback"]) for recipe in chosen} == {("no", "short")}


VISITS = [("model.eval()", 4), ("pass  # the end of an epoch", 10), ("pass  # a save", 25), ("step += 1", 6)]


@pytest.mark.parametrize(
    ("processes", "optimizers", "expected"),
    [
        ([range(30)], 1, []),
        ([range(12), range(12, 30)], 1, [Rollback(0)]),
        ([range(20), range(5, 30)], 1, [Rollback(15, ("an epoch's end",))]),
        ([range(24), range(10, 30)], 2, [Rollback(7)]),
        ([range(9), range(2, 5), range(2, 30)], 1, [Rollback(7, ("an evaluation",)), Rollback(3, ("an evaluation",))]),
    ],
)
def test_rollbacks_are_measured_from_the_repeated_weights(processes, optimizers, expected):
    updates = [(str(pid), str(step)) for pid, steps in enumerate(processes) for step in steps]
    assert rollbacks(updates, VISITS, optimizers) == expected


def test_the_summary_counts_a_script_only_if_one_rollback_is_both_long_and_across_an_event():
    scripts = [[], [Rollback(30), Rollback(2, ("a save",))], [Rollback(10, ("a save",))] * 2, [Rollback(0)]]
    assert summary(scripts).startswith("1 of 4 scripts (25%)")


def test_only_the_option_for_outputs_draws_writers_and_machines_and_it_draws_them_all(recipes):
    assert {recipe[name] for recipe in recipes for name in OUTPUTS} == {"no", "same"}
    drawn = [recipe_of(seed, **outputs_of(seed)) for seed in SEEDS[:100]]
    assert all(map(is_valid, drawn))
    assert {recipe["machines"] for recipe in drawn} == set(OUTPUTS["machines"])
    assert set().union(*map(writers_in, drawn)) == set(OUTPUTS["writer"]) - {"no"}
    assert all(statements(script_of(recipe)) for recipe in drawn[:30])
