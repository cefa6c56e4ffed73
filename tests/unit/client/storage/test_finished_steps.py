"""The count of a rank's finished steps in host memory."""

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


def test_a_full_memory_only_loses_the_count(area, monkeypatch):
    def fail(*_):
        raise OSError(errno.ENOSPC, "full")

    monkeypatch.setattr(os, "posix_fallocate", fail)
    monkeypatch.setattr(os, "pwrite", fail)
    area.map_numbers()[0] = 7
    assert Finished.read(area) == Finished()
