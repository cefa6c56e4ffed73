"""The generator draws cut saves, logs, files for each rank and shells, and judges them."""

from collections import Counter

import pytest

from recipes import cut_writes, shells, text_logs
from recipes.choices import FILE_HABITS, PLAIN, is_valid, outputs_of, recipe_of
from recipes.falls import Fall, has_true_cause
from recipes.file_habits import with_file_habits
from recipes.script import script_of, statements
from recipes.trees import tree_of

CHOICES = [(name, value) for name, values in FILE_HABITS.items() if name != "cut_write" for value in values[1:]]


def drawn(seed, **given):
    return with_file_habits(recipe_of(seed, **outputs_of(seed) | given), seed, given)


def write(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


def test_each_choice_is_drawn_and_gives_a_script():
    recipes = [drawn(seed) for seed in range(7000, 7150)]
    assert all(map(is_valid, recipes))
    for choice in CHOICES:
        assert statements(script_of(next(recipe for recipe in recipes if choice in recipe.items())))
    cuts = Counter((recipe["cut_save"], recipe["machines"]) for recipe in recipes if recipe["cut_save"] != "no")
    assert len(cuts) == 4


@pytest.mark.parametrize(("name", "value"), [each for each in CHOICES if each[0] in ("cut_save", "shell")])
def test_a_given_choice_gets_the_choices_that_it_needs(name, value):
    recipes = [drawn(seed, **{name: value}) for seed in range(3)]
    assert all(is_valid(recipe) and recipe[name] == value for recipe in recipes)


def test_the_count_of_writes_begins_on_request_and_no_write_follows_the_cut(tmp_path):
    (tmp_path / "cut-write").write_text("3")
    assert not any(cut_writes.is_cut(tmp_path, "PUT early") for _ in range(5))
    (tmp_path / "cutting").touch()
    assert [cut_writes.is_cut(tmp_path, "PUT late") for _ in range(4)] == [False, False, True, True]
    assert (tmp_path / "vanish").exists()


@pytest.mark.parametrize(
    ("text", "is_same"),
    [
        ("rank 1: a\nrank 0: a\nrank 0: b\n", True),
        (f"rank 0: a\n{text_logs.FOREIGN.decode()}\nrank 0: b\nrank 1: a\n", True),
        ("rank 0: b\nrank 1: a\nrank 0: a\n", False),
        ("rank 0: a\nrank 1: a\nrank 0: a\nrank 0: b\n", False),
        ("rank 0: a\nrank 0: b\n", False),
    ],
)
def test_a_shared_log_may_differ_only_in_the_order_between_ranks(tmp_path, text, is_same):
    write(tmp_path / "plain/work/progress.log", "rank 0: a\nrank 1: a\nrank 0: b\n")
    write(tmp_path / "job/work/progress.log", text)
    assert (tree_of(tmp_path / "plain") == tree_of(tmp_path / "job")) == is_same


def test_a_rank_has_one_file_whatever_its_pid(tmp_path):
    write(tmp_path / "plain/work/scores-rank0-11.csv", "0\n")
    write(tmp_path / "job/work/scores-rank0-222.csv", "0\n")
    assert tree_of(tmp_path / "plain") == tree_of(tmp_path / "job")
    write(tmp_path / "job/work/scores-rank0-333.csv", "0\n")
    assert tree_of(tmp_path / "plain") != tree_of(tmp_path / "job")


@pytest.mark.parametrize(("updates", "expected"), [("abcd", False), ("aabccd", False), ("abcabcd", True)])
def test_a_finished_training_must_not_be_repeated(tmp_path, updates, expected):
    write(tmp_path / "plain/records/updates-0", "1 a\n1 b\n2 c\n2 d\n")
    write(tmp_path / "job/records/updates-0", "".join(f"3 {each}\n" for each in updates))
    assert shells.has_trained_again(tmp_path / "plain", tmp_path / "job") == expected


@pytest.mark.parametrize(
    ("writer", "cause", "expected"),
    [
        ("gzip_kept", "the open file out/kept-0.gz", True),
        ("gzip_kept", "the open file out/progress.txt", False),
        ("gzip_reopened", "the open file out/reopened-0.gz", False),
        ("thread", "the thread that runs save_slowly()", False),
    ],
)
def test_only_an_open_file_that_is_named_is_a_reason_to_fall(writer, cause, expected):
    assert has_true_cause(Fall("replay", f"snapshots lack {cause}"), PLAIN | {"writer": writer}) == expected
