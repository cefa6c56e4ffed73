"""The ranks' log files: their names, and how they are shortened."""

from __future__ import annotations

import errno
import itertools
import os
import subprocess
import sys
import time
from pathlib import Path

import msgspec
import pytest

from seamark._protocol.messages import Slot
from seamarkd.agent.host import log_limits
from seamarkd.agent.host.log_files import log_path, log_tail, outdated, remove_outdated
from seamarkd.agent.host.log_limits import BLOCK, LogWatch, bytes_to_free, shorten
from seamarkd.agent.host.own_logs import create_log
from support.agent_bench import spec

KIB = 1 << 10


def disk(path: Path) -> int:
    return path.stat().st_blocks * 512


@pytest.mark.parametrize(("generation", "name"), [(0, "rank_3.log"), (1, "rank_3.generation_1.log")])
def test_each_rank_and_generation_has_its_own_log_file(generation: int, name: str) -> None:
    job = msgspec.structs.replace(spec(), log_dir="/logs")
    assert log_path(job, Slot("job/3", 3, 1, "n", 1), generation) == Path("/logs") / name


NAMES = [
    "rank_1.log",
    "rank_1.generation_1.log",
    "rank_1.generation_2.log",
    "rank_11.log",
    "rank_1.log.1",
    "keeper.log",
]


@pytest.mark.parametrize(
    ("current", "generations", "gone"),
    [
        ("rank_1.log", 1, []),
        ("rank_1.generation_2.log", 3, []),
        ("rank_1.generation_3.log", 3, ["rank_1.log"]),
        ("rank_1.generation_3.log", 1, ["rank_1.log", "rank_1.generation_1.log", "rank_1.generation_2.log"]),
        ("rank_11.generation_9.log", 2, ["rank_11.log"]),
    ],
)
def test_logs_of_old_generations_are_removed(current: str, generations: int, gone: list[str], tmp_path: Path) -> None:
    assert outdated(NAMES, current, generations) == gone
    for name in NAMES:
        create_log(tmp_path / name)
    remove_outdated(tmp_path / current, generations)
    assert sorted(path.name for path in tmp_path.glob("[!.]*")) == sorted(set(NAMES) - set(gone))


@pytest.mark.parametrize(
    ("size", "allocated", "limit", "freed"),
    [
        (0, 0, 1_000 * KIB, 0),
        (1_000 * KIB, 1_000 * KIB, 1_000 * KIB, 0),
        (1_004 * KIB, 1_004 * KIB, 1_000 * KIB, 504 * KIB),
        (1_004 * KIB + 5, 1_008 * KIB, 1_000 * KIB, 504 * KIB),
        # The file has a hole already.
        (9_000 * KIB, 600 * KIB, 1_000 * KIB, 0),
        (9_000 * KIB, 1_001 * KIB, 1_000 * KIB, 8_500 * KIB),
        # XFS allocates more than is written.
        (400 * KIB, 2_000 * KIB, 1_000 * KIB, 0),
    ],
)
def test_a_log_above_its_limit_is_cut_to_half_in_whole_blocks(
    size: int, allocated: int, limit: int, freed: int
) -> None:
    assert bytes_to_free(size, allocated, limit) == freed
    assert freed % BLOCK == 0


def test_shortening_keeps_the_newest_half_and_the_file_size(tmp_path: Path) -> None:
    path = create_log(tmp_path / "log")
    content = b"".join(b"%07d\n" % number for number in range(64 * KIB))
    path.write_bytes(content)
    shorten(path, 128 * KIB)
    assert path.stat().st_size == len(content)
    assert disk(path) <= 64 * KIB + BLOCK
    assert path.read_bytes()[-64 * KIB :] == content[-64 * KIB :]
    assert log_tail(path)[-1] == f"{64 * KIB - 1:07d}"
    shorten(tmp_path / "absent", 1)


def test_the_last_lines_after_a_crash_name_the_script_and_not_the_interpreter(tmp_path: Path) -> None:
    python = ["Fatal Python error: Segmentation fault", "", '  File "train.py", line 24 in step']
    native = ["", "Current thread's C stack trace (most recent call first):"]
    native += ['  Binary file "/usr/bin/python3.15", at +0x1f114d [0x55d67219314d]'] * 32
    native += ["  <truncated rest of calls>"]
    (tmp_path / "log").write_text("\n".join([*python, *native, "", "Extension modules: torch._C (total: 1)"]))
    assert log_tail(tmp_path / "log") == [*python, "", "Extension modules: torch._C (total: 1)"]


def test_without_hole_punching_a_log_is_copied_and_truncated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.EOPNOTSUPP, "Operation not supported")

    monkeypatch.setattr(log_limits, "punch_hole", refuse)
    path = create_log(tmp_path / "log")
    with path.open("ab") as writer:
        writer.write(b"x" * 64 * KIB)
        writer.flush()
        shorten(path, 32 * KIB)
        assert (path.stat().st_size, (tmp_path / "log.1").stat().st_size) == (0, 64 * KIB)
        writer.write(b"more")
    assert path.read_bytes() == b"more"


FLOOD = """
import os, sys
descriptor = os.open(sys.argv[1], os.O_WRONLY | os.O_APPEND | os.O_CREAT)
number = 0
while not os.path.exists(sys.argv[1] + ".stop"):
    # One write for each line, as print() does with a line-buffered file.
    for number in range(number, number + 1000):
        os.write(descriptor, b"line %012d %s\\n" % (number, b"." * 80))
    number += 1
"""


def test_fast_output_stays_below_the_limit_and_loses_no_new_line(tmp_path: Path) -> None:
    """A process can write several hundred thousand lines in a second."""
    limit = 4 << 20
    path = create_log(tmp_path / "log")
    watch = LogWatch(limit)
    flood = subprocess.Popen([sys.executable, "-c", FLOOD, path])
    try:
        watch.watch("job", [path])
        deadline = time.monotonic() + 60.0
        while not (path.exists() and path.stat().st_size > 8 * limit and disk(path) < path.stat().st_size // 2):
            assert time.monotonic() < deadline
            time.sleep(0.01)
        (tmp_path / "log.stop").touch()
        assert flood.wait(30.0) == 0
        watch.watch("job", [])
        while disk(path) > limit:
            assert time.monotonic() < deadline
            time.sleep(0.01)
    finally:
        flood.kill()
        flood.wait()
        watch.close()
    with path.open("rb") as file:
        file.seek(-limit // 2, os.SEEK_END)
        lines = file.read().splitlines()[1:]
    numbers = [int(line.split()[1]) for line in lines]
    assert len(numbers) > 10_000
    assert all(later == earlier + 1 for earlier, later in itertools.pairwise(numbers)), "no line is lost or torn"


def test_a_path_that_cannot_be_shortened_is_logged_once_and_the_others_are_shortened(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    good = create_log(tmp_path / "good")
    good.write_bytes(b"x" * 64 * KIB)
    watch = LogWatch(32 * KIB)
    watch.watch("job", [tmp_path, good])
    deadline = time.monotonic() + 20.0
    while disk(good) > 32 * KIB:
        assert time.monotonic() < deadline
        time.sleep(0.01)
    good.write_bytes(b"x" * 64 * KIB)
    watch.watch("other", [good])
    while disk(good) > 32 * KIB:
        assert time.monotonic() < deadline
        time.sleep(0.01)
    watch.close()
    assert [f"can't keep {tmp_path} below" in record.getMessage() for record in caplog.records] == [True]
