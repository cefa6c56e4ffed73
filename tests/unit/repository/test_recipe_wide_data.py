"""The generator of training scripts draws all sources of data on request, and finds a batch that differs."""

import pytest

from recipes.choices import PLAIN, TABLES, WIDE_DATA, has_wide_data, is_valid, recipe_of
from recipes.inputs import CORPUS_LINES, LINE_LENGTH, epoch_length, write_inputs
from recipes.script import script_of, statements
from recipes.wide_data import DRAWN, other_batches, wide_data_of

SEEDS = range(5000, 5200)
REFERENCE = ["training 0 0 aa", "training 0 1 bb", "evaluation 0 0 cc", "training 1 0 dd"]


@pytest.fixture(scope="module")
def recipes():
    return [recipe_of(seed, **wide_data_of(seed)) for seed in SEEDS]


def test_only_the_option_draws_wide_data_and_it_draws_each_value(recipes):
    assert not any(has_wide_data(recipe_of(seed)) for seed in SEEDS[:20])
    assert all(map(is_valid, recipes))
    for name in DRAWN:
        assert {recipe[name] for recipe in recipes} == set(WIDE_DATA[name])


def test_each_trainer_gets_a_sampler_of_the_script_on_one_and_two_ranks(recipes):
    with_sampler = [recipe for recipe in recipes if "sampler" in recipe["source"]]
    found = {(recipe["trainer"], recipe["parallelism"]) for recipe in with_sampler}
    assert found >= {(trainer, ranks) for trainer in TABLES for ranks in ("no", "ddp")} | {("no", "accelerate")}


def test_each_script_is_python_and_notes_its_batches(recipes):
    for recipe in recipes[:60]:
        notes = " ".join(text for text in statements(script_of(recipe)).values() if text.startswith("probe.batch("))
        assert '"training"' in notes
        assert '"evaluation"' in notes or recipe["evaluation"] == "no"


@pytest.mark.parametrize("given", [{"prefetch": "class_2"}, {"source": "text_file"}, {"reading": "readline"}])
def test_a_given_choice_displaces_those_that_it_cannot_be_combined_with(given):
    for seed in SEEDS[:20]:
        recipe = recipe_of(seed, **wide_data_of(seed, **given))
        assert is_valid(recipe)
        assert recipe.items() >= given.items()


def test_a_line_of_the_inputs_is_one_batch_of_a_fixed_length(tmp_path):
    recipe = PLAIN | {"source": "binary_file"}
    write_inputs(tmp_path, recipe)
    assert (tmp_path / "corpus-1.txt").stat().st_size == CORPUS_LINES * LINE_LENGTH
    lines = (tmp_path / "part-1.txt").read_bytes().splitlines(keepends=True)
    assert [len(line) for line in lines] == [LINE_LENGTH] * epoch_length(recipe)


@pytest.mark.parametrize(
    ("found", "expected"),
    [
        (REFERENCE[:3] + REFERENCE[1:], ""),
        ([*REFERENCE[:3], "evaluation 0 0 ee", REFERENCE[3]], "evaluation 0 0 differs, and 0 more"),
        ([*REFERENCE[:1], "training 0 1 dd", *REFERENCE[2:3], "training 1 0 bb"], "training 0 1 differs, and 1 more"),
        (REFERENCE[:2] + REFERENCE[3:], "evaluation 0 0 is missing, and 0 more"),
    ],
)
def test_a_job_may_repeat_batches_but_not_change_or_omit_one(found, expected):
    assert other_batches(REFERENCE, found, allows_further=False) == expected


def test_an_unseeded_job_may_have_had_other_batches_before_it_started_over():
    assert not other_batches(REFERENCE, ["training 0 0 ee", *REFERENCE], allows_further=True)
    assert other_batches(REFERENCE, ["training 0 0 ee", *REFERENCE[1:]], allows_further=True)
