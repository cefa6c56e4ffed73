"""The generator of training scripts draws habits and changes, keeps old scripts, and judges falls and stops."""

from collections import Counter

import pytest

from recipes.changes import EDITS, ChangingUser, make_change
from recipes.choices import HABITS, PLAIN, TABLES, is_valid, recipe_of
from recipes.failures import KEPT, kept_plan
from recipes.falls import RUNGS, falls_in, obstacles_of, reason_in
from recipes.habits import is_in_this_python, with_habits
from recipes.inputs import write_inputs
from recipes.script import script_of, statements, with_calls
from recipes.trial import verdict_of_refusal
from seamark._base.aborts import OtherExperiment
from seamark._base.ladder import FALLS_BACK

SEEDS = range(5000, 5300)


@pytest.fixture(scope="module")
def recipes():
    return [with_habits(recipe_of(seed), seed, {}) for seed in SEEDS]


def test_each_habit_is_drawn_several_times_and_gives_a_script(recipes):
    assert all(map(is_valid, recipes))
    for name, values in HABITS.items():
        counts = Counter(recipe[name] for recipe in recipes)
        for value in filter(is_in_this_python, values):
            assert counts[value] >= 4, (name, value)
            assert statements(script_of(next(recipe for recipe in recipes if recipe[name] == value)))


def home_with(recipe, home):
    for name in ("work", "records"):
        (home / name).mkdir()
    write_inputs(home / "work", recipe)
    (home / "train.py").write_text(script_of(recipe))
    return home


def files_in(home):
    return {path: path.read_text() for path in home.rglob("*") if path.is_file()}


@pytest.mark.parametrize("trainer", TABLES)
@pytest.mark.parametrize("change", sorted(EDITS.keys() - {"fresh_data", "more_epochs"}))
def test_a_change_edits_a_file_and_can_be_undone(tmp_path, trainer, change):
    recipe = PLAIN | {"trainer": trainer, "change": change}
    before = files_in(home_with(recipe, tmp_path))
    undo = make_change(tmp_path, recipe)
    assert files_in(tmp_path) != before
    undo()
    assert files_in(tmp_path) == before


def test_the_user_undoes_a_change_that_a_job_refuses(tmp_path):
    recipe = PLAIN | {"change": "rate"}
    home = home_with(recipe, tmp_path)
    codes = [143, 3, 0]
    were_edited = []

    def run_job(_):
        were_edited.append("lr=0.003" in (home / "train.py").read_text())
        with (home / "terminal").open("a") as terminal:
            print("job", len(were_edited), file=terminal)
        return codes.pop(0)

    user = ChangingUser(run_job, home, recipe)
    assert [user.run_next(""), user.run_next("")] == [143, 0]
    assert were_edited == [False, True, False]
    assert (user.refusal, user.has_kept_change) == ("job 2\n", False)


@pytest.mark.parametrize(
    ("change", "finding", "kind"),
    [
        ("rate", "these differ: optimizer lr (0.01 before, 0.003 now)", "refused"),
        ("data", "these differ: the data in scales.txt", "refused"),
        ("data", "these differ: the initial weights", "untrue reason"),
        ("comment", "these differ: train.py", "needless stop"),
    ],
)
def test_a_refusal_passes_only_if_it_names_the_change(change, finding, kind):
    output = f"{OtherExperiment.because(finding, ('--resume-from', 'scales.txt'))}\nseamark run train.py\n"
    assert reason_in(output) == finding
    assert verdict_of_refusal(output, PLAIN | {"change": change}).kind == kind


def test_each_fall_that_seamark_announces_is_found():
    text = "".join(f"note: the run {words} at step 4, because of this\n" for words in FALLS_BACK.values())
    assert [fall.rung for fall in falls_in(text)] == list(RUNGS.values())


def test_only_state_that_no_snapshot_has_to_hold_is_a_reason_to_fall():
    assert obstacles_of(PLAIN | {"side_data": "queue"})
    assert not obstacles_of(PLAIN | {"memory": "replay_buffer", "data_state": "relabelled", "evaluation": "start"})


@pytest.mark.parametrize("path", sorted(KEPT.iterdir()), ids=lambda path: path.stem)
def test_a_kept_script_has_its_failures_at_the_same_lines(path):
    _, plan = kept_plan(int(path.stem))
    assert plan.failures.keys() <= statements(plan.script).keys()
    assert with_calls(*plan) == path.read_text().partition("\n")[2]
