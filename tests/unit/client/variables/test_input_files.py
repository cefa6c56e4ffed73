"""The position of a file or memmap that a script reads: asking for it changes nothing, and it leads back there."""

from __future__ import annotations

import contextlib
import csv
import gzip
import io
import random
import threading

import numpy as np
import pytest

from seamark._state.known_losses import known_losses
from seamark._state.variables import input_files
from support.variables import fresh_process, load, stored, variables_of

pytestmark = pytest.mark.usefixtures(fresh_process.__name__)


def random_text(numbers: random.Random, ending: str, letters: str) -> str:
    longest = numbers.choice([3, 80, 30_000])
    lengths = (numbers.randint(0, longest) for _ in range(300_000 // longest))
    return ending.join(numbers.choice(letters) * length for length in lengths) + numbers.choice(["", ending])


@pytest.mark.parametrize("seed", range(40))
def test_a_text_file_goes_on_where_it_was_however_it_is_read(tmp_path, seed: int) -> None:
    numbers, path = random.Random(seed), tmp_path / "corpus"
    encoding = numbers.choice(["utf-8", "utf-8-sig", "cp1252", "utf-16", "utf-16-be", "utf-32"])
    ending = numbers.choice(["\n", "\r\n", "\r"])
    newline = numbers.choice([None, "", ending])
    # In UTF-16, one byte of the last two letters is that of a line feed.
    text = random_text(numbers, ending, "aé€" if encoding == "cp1252" else "aé€\u010a\u0a05")
    is_swapped = encoding == "utf-16" and seed % 2
    path.write_bytes(f"\ufeff{text}".encode("utf-16-be") if is_swapped else text.encode(encoding))
    with path.open(encoding=encoding, newline=newline) as file, path.open(encoding=encoding, newline=newline) as twin:
        for _ in range(6):
            size, lines = numbers.choice([0, 5, 20_000]), numbers.choice([1, 3, 900])
            for each in (file, twin):
                each.read(size)
            assert [next(file, "") for _ in range(lines)] == [next(twin, "") for _ in range(lines)]
            _, *description, position = input_files.packed_file(file)
            with input_files.reopened_file(None, *description) as again:
                assert input_files.seek(again, int(position))
                following = twin.read(50)
                assert (again.read(50), file.read(50)) == (following, following)


@pytest.mark.parametrize("newline", [None, "", "\r"])
def test_each_line_has_its_position_if_a_chunk_ends_in_a_carriage_return(tmp_path, newline) -> None:
    (path := tmp_path / "corpus").write_bytes(b"abcdefg\r" * 1_023 + b"abcdefg\r\nb\r\rc\r")
    with path.open(newline=newline) as whole:
        lines = list(whole)
    for count in range(1_021, len(lines) + 1):
        with path.open(newline=newline) as file, path.open(newline=newline) as again:
            assert [next(file) for _ in range(count)] == lines[:count]
            again.seek(input_files.position_in(file))
            assert list(again) == list(file) == lines[count:]


def test_a_file_with_an_invalid_byte_ahead_is_left_alone(tmp_path) -> None:
    (tmp_path / "corpus").write_bytes(b"a\n" * 9_000 + b"\xff")
    with open(tmp_path / "corpus", encoding="utf-8") as file:
        next(file)
        assert input_files.position_in(file) is None
        assert next(file) == "a\n"


@pytest.mark.parametrize("wrap", [iter, csv.reader, csv.DictReader, lambda file: {"name": "a", "rows": file}])
def test_each_of_many_files_in_a_list_goes_on(tmp_path, wrap) -> None:
    def rows(sources: list) -> list:
        return [next(source["rows"] if type(source) is dict else source) for source in sources]

    (path := tmp_path / "shard.csv").write_text("".join(f"{number},x\n" for number in range(9)))
    with contextlib.ExitStack() as files:
        first, second = ([wrap(files.enter_context(path.open())) for _ in range(260)] for _ in range(2))
        saving = variables_of(first)
        rows(first)
        rows(first[::2])
        load(second, stored(saving.packed(tuple)))
        assert rows(second) == rows(first)


@pytest.mark.parametrize("is_read_again", [False, True])
def test_a_compressed_text_that_has_lost_its_position_is_a_known_loss(tmp_path, is_read_again: bool) -> None:
    (path := tmp_path / "corpus").write_bytes(gzip.compress(b"a\nb\n"))
    with gzip.open(path, "rt") as first, gzip.open(path, "rt") as second:
        saving, loading = variables_of(first), variables_of(second)
        for file in (first, second) if is_read_again else (first,):
            next(file)
        loading.load(stored(saving.packed(tuple)), lambda: None, is_other_rank=False)
    assert known_losses() == (() if is_read_again else ("the position in root",))


def test_a_text_file_has_no_position_while_a_thread_may_read_it(tmp_path) -> None:
    (tmp_path / "corpus").write_text("a\nb\n")
    started, done = threading.Event(), threading.Event()
    reader = threading.Thread(target=lambda: started.set() or done.wait())
    with open(tmp_path / "corpus") as file:
        reader.start()
        started.wait()
        try:
            assert input_files.position_in(file) is None
        finally:
            done.set()
            reader.join()
        assert input_files.position_in(file) == 0


def test_only_a_file_that_is_open_for_reading_counts(tmp_path) -> None:
    path = tmp_path / "corpus"
    path.write_bytes(gzip.compress(b"a\nb\n"))
    with path.open("rb") as binary, gzip.open(path, "rt") as text, path.open("a") as log, path.open("r+") as both:
        assert list(map(input_files.is_input_file, (binary, text, log, both, io.StringIO()))) == [1, 1, 0, 0, 0]
    assert not input_files.is_input_file(binary)


def test_a_file_that_has_become_shorter_has_lost_its_position(tmp_path) -> None:
    (tmp_path / "corpus").write_bytes(b"abc")
    with open(tmp_path / "corpus", "rb") as file:
        assert (input_files.seek(file, 3), input_files.seek(file, 4)) == (True, False)


def test_a_path_below_the_working_directory_is_saved_without_it(tmp_path, monkeypatch) -> None:
    (tmp_path / "corpus").write_bytes(b"abc")
    monkeypatch.chdir(tmp_path)
    with open(tmp_path / "corpus", "rb") as file:
        assert input_files.packed_file(file)[1] == "corpus"
    assert input_files.packed_memmap(np.memmap("corpus", mode="r"))[1] == "corpus"


@pytest.mark.parametrize("view", [np.s_[:], np.s_[7:], np.s_[::-2, 1], np.s_[3]])
def test_a_view_of_a_memmap_is_mapped_again(tmp_path, view) -> None:
    np.save(tmp_path / "shard.npy", np.arange(60_000, dtype=np.int32).reshape(-1, 6))
    array = np.load(tmp_path / "shard.npy", mmap_mode="r")[view]
    node = input_files.packed_memmap(array)
    again = input_files.reopened_memmap(None, node)
    assert np.array_equal(again, array)
    assert input_files.packed_memmap(again[1:]) == input_files.packed_memmap(array[1:])
    assert input_files.reopened_memmap(array, node) is array


def test_a_memmap_that_has_created_its_file_does_not_empty_it(tmp_path) -> None:
    array = np.memmap(tmp_path / "scores", np.float32, "w+", shape=8)
    array[:] = 3
    node = input_files.packed_memmap(array)
    assert input_files.reopened_memmap(None, node).tolist() == [3] * 8
    with pytest.raises(OSError, match="no mode for reading"):
        input_files.reopened_memmap(None, (*node[:2], "w+", *node[3:]))
