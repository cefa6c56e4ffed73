"""The parts of a sharded checkpoint share a small disk, and give way together."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import torch

from seamark._state.schema import entries
from seamark._storage.disk.directory import Directory
from seamark._storage.disk.giving_way import SHORT_OF_ROOM, write_within_room
from support.full_disks import disk_of

PARTS = [(0,), (1,)]


def test_a_step_goes_only_when_the_next_has_all_its_parts_and_pinned_or_foreign_files_stay(tmp_path: Path) -> None:
    with disk_of(tmp_path / "d", "9m") as disk:
        directory = Directory(str(disk.view / "run"))
        for part in PARTS:
            directory.add(part)
        (foreign := directory.of(PARTS[0]) / "step_00000000.pt").write_text("the user's")
        directory.store.put("step_00000001.keep")
        for step in range(1, 6):
            state = {"weights": torch.full((1 << 18,), float(step))} | entries(parts=PARTS, attempt="same")
            for part in PARTS:
                assert step == 1 or all(step - 1 in directory.steps(each) for each in PARTS)
                write = partial(directory.write, part, step, state, None, step - 1 or None)
                write_within_room(directory, step, len(PARTS) << 20, step - 1 or None, write)
        assert [directory.steps(part) for part in PARTS] == [{1, 5}] * 2
        assert foreign.read_text() == "the user's"
    SHORT_OF_ROOM.clear()
