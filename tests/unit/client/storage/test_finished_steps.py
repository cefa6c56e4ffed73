"""The count of a rank's finished steps in host memory, also as release 0.6.0 writes and reads it."""

from __future__ import annotations

import errno
import os

import pytest

from seamark._storage.save_order import FINISHED, Finished
from seamark._worker.host.host_memory import HostMemory


@pytest.fixture
def area():
    made = HostMemory.private().area(f"{FINISHED}0")
    yield made
    os.close(made.fd)


def test_a_rank_without_a_step_has_no_time(area):
    assert Finished.read(area) == Finished(0, None)
    area.map_numbers()
    assert Finished.read(area) == Finished(0, None)


def test_the_numbers_outlive_their_mapping(area):
    numbers = area.map_numbers()
    numbers[0], numbers[1] = 7, 2.5
    del numbers
    area.map_numbers()
    assert Finished.read(area) == Finished(7, 2.5)


def test_the_header_is_that_of_release_0_6_0(area):
    area.write_header(b"12 3.500000")
    assert Finished.read(area) == Finished(12, 3.5)
    Finished(13, 4.25).write_header(area)
    assert area.read_header() == b"13 4.250000"


@pytest.mark.parametrize(("at", "steps"), [(1.0, 12), (5.0, 7)])
def test_the_later_note_counts_even_after_a_rollback(area, at, steps):
    Finished(12, 3.5).write_header(area)
    numbers = area.map_numbers()
    numbers[0], numbers[1] = 7, at
    assert Finished.read(area).steps == steps


def test_a_full_memory_only_loses_the_count(area, monkeypatch):
    def fail(*_):
        raise OSError(errno.ENOSPC, "full")

    monkeypatch.setattr(os, "posix_fallocate", fail)
    monkeypatch.setattr(os, "pwrite", fail)
    area.map_numbers()[0] = 7
    Finished(7, 1.0).write_header(area)
    assert Finished.read(area) == Finished()
