"""Which differences between two starts make another experiment, and which files count as its data."""

import os
import shutil

import pytest
from msgspec.structs import replace

from seamark._auto.record import input_files
from seamark._auto.record.fingerprint import ARGUMENTS, DRAWS, LENGTH, SEED, WEIGHTS, RunFingerprint, Sources, judge
from seamark._auto.record.input_files import BLOCK, BLOCKS, DataChanges, InputFiles, compare, is_data

BUILT = {"sgd lr": "0.1", "sgd momentum": "0", WEIGHTS: "#1", SEED: "1", DRAWS: "#1", f"{LENGTH}rows": "8"}
FIRST = RunFingerprint(BUILT | {"the trial's p": "1"}, {"train.py": 1, ARGUMENTS: 1}, {"INIT": 1}, 2)
EDIT, VARIABLE, RANKS = {"sources": {"train.py": 2}}, {"variables": {"INIT": 2}}, {"ranks": 4}
RATE = "sgd lr (0.1 before, 0.2 now)"


@pytest.mark.parametrize(
    ("built", "changes", "found"),
    [
        ({}, EDIT | VARIABLE, []),
        ({"sgd lr": "0.2"}, {}, [RATE]),
        ({"sgd lr": "0.2"}, EDIT, [RATE]),
        ({"sgd lr": "0.2"}, {"sources": {ARGUMENTS: 2}}, [RATE, ARGUMENTS]),
        ({"sgd lr": "0.2", WEIGHTS: "#2", f"{LENGTH}rows": "4"}, RANKS, []),
        ({"sgd lr": "0.2", WEIGHTS: "#2"}, RANKS | EDIT, [RATE]),
        ({"sgd momentum": "0.9", DRAWS: "#2"}, EDIT, ["sgd momentum (0 before, 0.9 now)"]),
        ({WEIGHTS: "#2", SEED: "2"}, {}, []),
        ({WEIGHTS: "#2"}, EDIT, [WEIGHTS]),
        ({WEIGHTS: "#2", DRAWS: "#1"}, EDIT, [WEIGHTS]),
        ({WEIGHTS: "#2", DRAWS: "#2"}, EDIT | VARIABLE, []),
        ({SEED: "2"}, VARIABLE, ["the seed (1 before, 2 now)", "the environment variable INIT"]),
        ({f"{LENGTH}rows": "9"}, {}, ["the length of rows (8 before, 9 now)"]),
        ({f"{LENGTH}rows": "9"}, EDIT, []),
        ({"the trial's p": "2"}, RANKS, ["the trial's p (1 before, 2 now)"]),
    ],
)
def test_which_differences_mean_another_experiment(built, changes, found):
    assert judge(FIRST, replace(FIRST, built=built, **changes), DataChanges()) == found


def test_other_data_always_counts_and_more_data_explains_a_longer_loader():
    assert judge(FIRST, replace(FIRST, **RANKS), DataChanges(different=["./a.csv"])) == ["the data in a.csv"]
    assert not judge(FIRST, replace(FIRST, built={f"{LENGTH}rows": "9"}), DataChanges(grown=["./a.csv"]))


@pytest.mark.parametrize(
    ("source", "seed", "is_chosen"),
    [
        ("torch.manual_seed(7)", 7, True),
        ("STATE = 20_240_101", 20240101, True),
        ("torch.manual_seed(0xC0FFEE)", 0xC0FFEE, True),
        ("torch.manual_seed(base + rank)", 43, True),
        ("seed = args.seed or time.time()", 5, True),
        ("seed = int(os.environ['START']) or time.time()", 987654, True),
        ("seed = int(time.time()) % 1000\nwidth = 512", 512, False),
        ("torch.manual_seed(library.entropy())", 2**31, False),
    ],
)
def test_whether_the_user_has_chosen_a_seed(source, seed, is_chosen):
    sources = Sources({"START": "987654"}, ["train.py", "--seed", "5"])
    sources.add("train.py", source.encode())
    assert (sources.seeds_by_clock(seed) or sources.is_drawn(seed)) != is_chosen


@pytest.mark.parametrize(
    ("name", "content", "expected"),
    [
        ("rows.csv", "1", True),
        ("tokens.bin", "1", True),
        ("book.txt", "word " * 20, True),
        ("train-images-idx3-ubyte", "1" * 5_000, True),
        ("chats.json", ' [{"text": "hi"}]', True),
        ("config.json", '{"rate": 1}', False),
        ("run_id.txt", "a" * 100, False),
        ("hostfile", "node slots=8\n" * 500, False),
        ("README.md", "word " * 2_000, False),
        ("VERSION", "1.0", False),
    ],
)
def test_which_files_are_data(tmp_path, name, content, expected):
    (tmp_path / name).write_text(content)
    assert is_data(str(tmp_path / name)) == expected


def reading(*paths, saved=(), is_listed=False):
    files = InputFiles(os.path.relpath, os.path.abspath)
    files.expect(saved)
    for path in paths:
        files.add(str(path), is_listed=is_listed)
    return files, files.samples(lambda _: False)


def changes_in(saved, *paths, is_edited=False):
    files, now = reading(*paths, saved=saved)
    return compare(saved, now, files, is_of_run=lambda _: False, is_mentioned=bool, is_edited=is_edited)


@pytest.fixture
def data(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "a").mkdir()
    (tmp_path / "a/rows.csv").write_text("1,2\n3,4\n")
    return tmp_path / "a/rows.csv"


@pytest.mark.parametrize(
    ("content", "expected"),
    [
        ("1,2\n3,4\n", DataChanges()),
        ("1,2\n3,4\n5,6\n", DataChanges(grown=["a/rows.csv"])),
        ("1,2\n3,5\n5,6\n", DataChanges(different=["a/rows.csv"])),
        ("1,2\n", DataChanges(different=["a/rows.csv"])),
    ],
)
def test_a_file_is_judged_by_its_content(data, content, expected):
    _, saved = reading(data)
    data.unlink()
    data.write_text(content)
    assert changes_in(saved, data) == expected


def test_a_file_in_another_place_is_compared_if_the_data_has_moved_or_an_edit_names_it(data, tmp_path):
    _, saved = reading(data)
    copy = shutil.copytree(data.parent, tmp_path / "b") / data.name
    assert changes_in(saved, copy, is_edited=True) == DataChanges()
    copy.write_text("cleaned")
    assert changes_in(saved, copy) == DataChanges()
    assert changes_in(saved, copy, is_edited=True).different == ["b/rows.csv"]
    data.unlink()
    assert changes_in(saved, copy).different == ["b/rows.csv"]


@pytest.mark.parametrize("is_listed", [False, True])
def test_a_file_that_is_not_read_again_counts_only_if_a_data_set_lists_it(data, is_listed):
    _, saved = reading(data, is_listed=is_listed)
    data.write_text("other")
    assert bool(changes_in(saved).different) == is_listed


def test_a_terabyte_costs_a_few_blocks(data, monkeypatch):
    os.truncate(data, 1 << 40)
    sizes, pread = [], os.pread
    monkeypatch.setattr(input_files.os, "pread", lambda file, size, at: sizes.append(size) or pread(file, size, at))
    _, saved = reading(data)
    assert sum(sizes) == BLOCKS * BLOCK
    with data.open("r+b") as file:
        file.seek(-1, os.SEEK_END)
        file.write(b"x")
    assert changes_in(saved, data).different


def test_many_images_neither_displace_their_labels_nor_depend_on_their_order(data):
    images = [data.with_name(f"{number}.jpg") for number in range(100)]
    for image in images:
        image.write_bytes(image.name.encode() * 1_000)
    _, saved = reading(*images, data)
    assert len(saved) == input_files.MOST_OF_A_SUFFIX + 1
    assert reading(data, *reversed(images))[1] == saved
