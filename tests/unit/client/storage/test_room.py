"""How many checkpoints fit beside the script's next save, and what counts as a saved state after a failed one."""

from __future__ import annotations

from pathlib import Path

import pytest

from seamark._auto.record.directory import saved_at
from seamark._storage.disk.room import DiskSpace, Plan, Removal, has_plenty, plan_checkpoint, removal_for_script

TWO_OLDER = {10: 100, 20: 100}


@pytest.mark.parametrize(
    ("room", "plan"),
    [
        (DiskSpace(1_000, TWO_OLDER, 100), Plan(3, Removal([]))),
        (DiskSpace(200, TWO_OLDER, 100), Plan(3, Removal([]))),
        (DiskSpace(199, TWO_OLDER, 100), Plan(2, Removal([10]))),
        (DiskSpace(200, TWO_OLDER, 100, script=150), Plan(2, Removal([10]))),
        (DiskSpace(0, TWO_OLDER, 100, script=100), Plan(1, Removal([10, 20]))),
        # The new one borrows the script's room, or replaces the last one if the script's can stand in.
        (DiskSpace(100, {}, 100, script=100), Plan(1, Removal([]))),
        (DiskSpace(90, {}, 100, script=80), Plan(1, Removal([]))),
        (DiskSpace(90, {}, 100, script=30), Plan(1, Removal([]))),
        (DiskSpace(90, {}, 100, is_newest_fixed=True, script=80), Plan(1, Removal([]))),
        # No checkpoint fits beside the script's.
        (DiskSpace(150, script=100), Plan(0, Removal([]))),
        (DiskSpace(50, {}, 100, script=100), Plan(0, Removal([], newest=True))),
        (DiskSpace(10, {}, 100, script=30), Plan(0, Removal([]))),
        (DiskSpace(150), Plan(1, Removal([]))),
    ],
)
def test_checkpoints_leave_room_for_the_scripts_next_save(room: DiskSpace, plan: Plan) -> None:
    assert plan_checkpoint(room, 100, wanted=3) == plan


@pytest.mark.parametrize(
    ("room", "removal"),
    [
        (DiskSpace(150, TWO_OLDER, 100, script=150), Removal([])),
        (DiskSpace(50, TWO_OLDER, 100, script=150), Removal([10])),
        (DiskSpace(0, TWO_OLDER, 100, script=250), Removal([10, 20], newest=True)),
        # The last one stays if its room would not be enough, or if the script saves only its weights.
        (DiskSpace(0, TWO_OLDER, 100, script=301), Removal([10, 20])),
        (DiskSpace(0, {}, 100, script=33), Removal([])),
    ],
)
def test_the_oldest_checkpoints_give_way_first(room: DiskSpace, removal: Removal) -> None:
    assert removal_for_script(room, room.script) == removal


def test_plenty_of_room_covers_both_saves() -> None:
    assert [has_plenty(free, 100, script) for free, script in [(400, 0), (399, 0), (400, 101)]] == [True, False, False]


@pytest.mark.parametrize(
    ("files", "is_state"),
    [
        (["snapshot_00000007_00000000000000aa/"], False),
        (["snapshot_00000007_00000000000000aa/rank-0.share.0123abcd.tmp"], False),
        (["step_00000007.done", ".seamark-unfinished/step_00000007.pt.tmp"], False),
        (["snapshot_00000007_00000000000000aa/rank-0.share"], True),
        (["shard-0/step_00000007.done", "shard-0/step_00000007.pt"], True),
    ],
)
def test_the_remains_of_a_failed_save_are_no_state(tmp_path: Path, files: list[str], is_state: bool) -> None:
    for name in files:
        (path := tmp_path / "loop-1" / name).parent.mkdir(parents=True, exist_ok=True)
        path.mkdir() if name.endswith("/") else path.touch()
    assert bool(saved_at(str(tmp_path))) == is_state
