"""The digest that identifies the inputs of a data set."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest

from seamark._shards.inputs import _digest_of_files, digest_of


@pytest.fixture
def files(tmp_path: Path) -> list[Path]:
    made = [tmp_path / "in" / name for name in ("a", "sub/b")]
    for path in made:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("1")
        os.utime(path, (1_000.5, 1_000.5))
    return made


def test_copies_that_kept_their_times_are_the_same_inputs(files: list[Path], tmp_path: Path) -> None:
    shutil.copytree(tmp_path / "in", tmp_path / "copy")
    copies = [tmp_path / "copy" / path.relative_to(tmp_path / "in") for path in files]
    assert digest_of(copies) == digest_of(files) == digest_of(str(path) for path in files)
    assert digest_of(files).startswith("2 files (")


def test_the_digest_depends_on_the_order_names_sizes_and_times_of_the_files(files: list[Path]) -> None:
    found = [digest_of(files), digest_of(files[::-1]), digest_of(files[:1]), digest_of([])]
    os.utime(files[0], (1_002.0, 1_002.0))
    assert digest_of(files) == found[0], "a process looks once"
    _digest_of_files.cache_clear()
    found.append(digest_of(files))
    files[0].write_text("12")
    os.utime(files[0], (1_002.0, 1_002.0))
    _digest_of_files.cache_clear()
    found.append(digest_of(files))
    other = files[0].rename(files[0].with_name("c"))
    found.append(digest_of([other, files[1]]))
    assert len(set(found)) == len(found)


def test_a_short_text_is_kept_and_a_long_one_is_hashed() -> None:
    assert digest_of("v1") == "v1"
    assert digest_of("") == ""
    assert len(digest_of("x" * 201)) == 64


def test_a_missing_file_or_a_single_path_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match=r"inputs: .*missing: No such file or directory: give files, or a version"):
        digest_of([tmp_path / "missing"])
    with pytest.raises(ValueError, match="is a path: give a list of files"):
        digest_of(str(tmp_path))
