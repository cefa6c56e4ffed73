"""The generator draws directories in use, and its checker finds overwritten and uploaded files and untrue notes."""

import pytest

from recipes import made_up_secrets
from recipes.choices import IN_USE, PLAIN, is_valid, outputs_of, recipe_of
from recipes.disks import Disk, marked
from recipes.in_use import in_use_of, is_in_use
from recipes.others import Others
from recipes.ownership import Ownership, is_about_ownership
from recipes.pauses import AFTER_UPDATES, acting_in_pauses
from recipes.probe import UPDATE
from recipes.script import script_of, statements
from recipes.uploads import wrongly_stored
from support.standalone import wait_for

SEEDS = range(150)
OF_RUN = ["runs", "runs/TIME", "runs/TIME/log-0.txt", "runs/TIME/launch.yaml", "settings.yaml", "notes.txt"]
OF_OTHERS = ["notes.txt", "runs/other/last.pt", "private/diary-1.txt", "token.txt"]
DATED = "runs/1799076111000000000"
UNSEEN = "these files have changed, but are not stored, because the job was not seen to write them: {}. Advice, too"
OF_SETUP = "only the setup code has written these files, so they are not stored: {}. Advice"
SECRET = "these files of the run may hold secrets, so they are not stored: {}. Advice"
LEFT_OUT = "these files were left out, and are not restored: {}"


def test_only_the_option_draws_a_directory_in_use_and_it_draws_each_choice():
    assert not any(is_in_use(recipe_of(seed, **outputs_of(seed))) for seed in SEEDS[:30])
    drawn = [recipe_of(seed, **in_use_of(seed)) for seed in SEEDS]
    assert all(map(is_valid, drawn))
    for name, values in IN_USE.items():
        assert {recipe[name] for recipe in drawn} == set(values)
    assert all(statements(script_of(recipe)) for recipe in drawn[:50])


@pytest.mark.parametrize("next_job", IN_USE["next_job"])
def test_a_given_choice_gets_the_choices_that_it_needs(next_job):
    drawn = [recipe_of(seed, **in_use_of(seed, next_job=next_job)) for seed in SEEDS[:10]]
    assert all(recipe["next_job"] == next_job for recipe in drawn)
    assert all(is_valid(recipe) for recipe in drawn if recipe["trainer"] != "lightning")


def test_the_others_expect_exactly_what_they_have_written(tmp_path):
    others = Others(tmp_path, PLAIN | {name: values[-1] for name, values in IN_USE.items()}, 0)
    disk = Disk(tmp_path / "work")
    others.furnish(disk)
    (disk.path / "out").mkdir()
    (disk.path / "out/log-0.txt").write_text("of the job")
    for _ in range(2):
        try:
            for _ in AFTER_UPDATES:
                others.work(disk, is_between_jobs=False)
                others.run_programs(disk)
        finally:
            others.end_programs()
        others.work(disk, is_between_jobs=True)
    files = {str(path.relative_to(disk.path)) for path in disk.path.rglob("*") if path.is_file()}
    assert files - disk.expected.keys() == {"out/log-0.txt"}
    assert disk.overwritten() == []
    (disk.path / "notes.txt").write_text(marked("notes.txt", 0))
    (disk.path / "other.pt").rename(disk.path / "other.pt.other-version")
    assert disk.overwritten() == ["notes.txt", "other.pt"]


def test_an_action_happens_before_the_job_may_go_on(tmp_path):
    pause = tmp_path / f"pause-{AFTER_UPDATES[0]}"
    was_paused = []
    with acting_in_pauses(tmp_path, lambda: was_paused.append(pause.exists())):
        (tmp_path / "updates-0").write_text(UPDATE.format(1, 1) * AFTER_UPDATES[0])
        wait_for("the end of the pause", lambda: not pause.exists())
    assert was_paused == [True]
    assert not any(tmp_path.glob("pause-*"))


def test_stored_bytes_show_secrets_and_the_files_of_others_outside_of_output_folders(tmp_path):
    texts = [marked("notes.txt", 1), marked("out/remarks.md", 1), f"key: {made_up_secrets.PEM_BODY}", "a log"]
    for number, text in enumerate(texts):
        (tmp_path / str(number)).write_text(text)
    assert wrongly_stored(str(tmp_path)) == ["notes.txt", "the private key"]


@pytest.mark.parametrize(
    ("note", "is_expected"),
    [
        (UNSEEN.format("notes.txt, private/, runs/other/"), True),
        (UNSEEN.format("notes.txt, token.txt and 4 more"), True),
        (UNSEEN.format("notes.txt, runs/"), False),
        (UNSEEN.format(f"{DATED}/log-0.txt"), False),
        (OF_SETUP.format("settings.yaml"), True),
        (OF_SETUP.format("settings.yaml, notes.txt"), False),
        (SECRET.format(f"{DATED}/launch.yaml"), True),
        (SECRET.format(f"{DATED}/log-0.txt"), False),
        (LEFT_OUT.format(f"{DATED}/launch.yaml"), True),
        (LEFT_OUT.format(f"{DATED}/launch.yaml, {DATED}/log-0.txt"), False),
    ],
)
def test_a_note_is_expected_if_it_names_only_the_proper_files(note, is_expected):
    assert is_about_ownership(note)
    assert Ownership(OF_RUN, OF_OTHERS, may_keep_versions=False).is_expected(note) == is_expected


@pytest.mark.parametrize("may_keep_versions", [False, True])
def test_a_further_version_needs_a_hard_kill_and_a_note(may_keep_versions):
    ownership = Ownership(OF_RUN, OF_OTHERS, may_keep_versions=may_keep_versions)
    note = "a.txt is kept as a.txt.other-version"
    paths = ["a.txt", "a.txt.other-version", "b.txt.stored-version", "runs", "runs/other", "notes.txt", ".git/HEAD"]
    left = ownership.tree_of_run(dict.fromkeys(paths), [note])
    assert left.keys() - {"a.txt.other-version"} == {"a.txt", "b.txt.stored-version", "runs"}
    assert ("a.txt.other-version" not in left) == may_keep_versions
    assert ownership.is_expected(note) == may_keep_versions
