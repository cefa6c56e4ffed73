"""What releases have stored comes out of the migrations in the present form."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch

from seamark._auto.record import directory
from seamark._auto.record.events import DamagedRecord, RunRecord, TrainingStarted, only, read_events
from seamark._auto.record.fingerprint import Sources
from seamark._auto.record.names import identity_of
from seamark._base.environment import LOOPS_DIRECTORY
from seamark._migrations.run import look_for_former_name
from seamark._migrations.state import upgrade
from seamark._state.encoding import from_bytes, pack
from seamark._state.schema import VERSION, Position, metadata
from seamark._storage.catalog import steps_in
from seamark._storage.step_contents import StepContents
from support.released import RELEASED
from support.stored_trainings import LAUNCHER

PICKLE = b"\x80\x04"
STATES = sorted(RELEASED.glob("**/step_*.pt"))
STORED_LOOPS = RELEASED / "0.7.0/stored"


def positions_in(value: Any) -> Iterator[tuple[Any, ...]]:
    """Yields all tuples that begin like a position of any release, also those inside of pickles."""
    if type(value) is bytes and value.startswith(PICKLE):
        yield from positions_in(from_bytes(value))
    elif type(value) is tuple and len(value) >= 5 and [type(each) for each in value[:3]] == [int, int, int]:
        if value[3] is None or type(value[4]) is dict:
            yield value
    elif isinstance(value, dict | list | tuple):
        for item in value.values() if isinstance(value, dict) else value:
            yield from positions_in(item)


def of_seamark(state: dict[str, Any]) -> dict[str, Any]:
    """A rank's metadata. A plain checkpoint also has that of the other ranks, which the reader takes out."""
    return {name: value for name, value in metadata(state).items() if name != "by_rank"}


@pytest.mark.parametrize("path", STATES, ids=lambda path: str(path.relative_to(RELEASED)))
def test_each_position_of_a_stored_state_gets_the_present_fields(path):
    stored = torch.load(path)
    skeleton, _ = pack(stored)
    state = upgrade(stored)

    before = list(positions_in(of_seamark(stored)))
    after = list(positions_in(of_seamark(state)))
    assert before
    assert [position[:3] for position in after] == [position[:3] for position in before]
    assert {len(position) for position in after} == {len(Position._fields)}
    assert metadata(state)["version"] == VERSION
    assert pack(stored)[0] == skeleton
    assert pack(upgrade(state))[0] == pack(state)[0]


def test_the_shares_of_a_divided_checkpoint_are_upgraded_for_an_export():
    (location,) = STORED_LOOPS.glob("auto-resume-divided/_seamark-*/loop-1")
    (saved,) = steps_in(str(location))
    assert saved.has_shares
    assert not saved.is_emergency
    for state in StepContents(saved).states:
        outer, inner = metadata(state)["levels"]
        assert outer["ended"]
        assert inner["loans"]
        assert {len(position) for position in positions_in(of_seamark(state))} == {len(Position._fields)}


def upgraded_position(stored: tuple[Any, ...]) -> Position:
    return Position(*upgrade({" flags": {}, " own positions": [stored]})[" own positions"][0])


def test_the_only_loader_state_of_0_2_0_is_that_after_its_batches():
    position = upgraded_position((1, 3, 10, {"index": 9}, 42))
    assert position == Position(1, 3, 10, generator=42, states={3: {"index": 9}}, division=None)


def test_a_position_of_0_3_0_keeps_its_rng_states_and_only_real_digests():
    before_last = {"torch": b"last", "previous": {"torch": b"previous"}}
    position = upgraded_position((1, 3, 10, None, None, {}, {1: 77, 2: 0, 3: 0}, 0, (2, 6, True), None, before_last))
    assert position.draws == {2: {"torch": b"previous"}, 3: before_last}
    assert position.is_last_unused
    assert position.digests == {1: 77}


def test_what_a_pass_of_0_6_0_lacks_is_none():
    (path,) = RELEASED.glob("0.6.0/stored/auto-resume-lightning/*/step_*.pt")
    saved = metadata(upgrade(torch.load(path)))
    _, passes = Position(*saved["position_in_the_epoch"]).passes
    assert passes[0]["handed before"] is None
    assert from_bytes(passes[0]["begin"])["orders"] is None
    assert saved["loop"][1]["batch size"] is None


def test_a_gpu_among_the_variables_of_0_4_0_is_that_of_the_rank():
    change = (("train",), ".", ["device", "name"], [("atom", "device", "cuda"), "cuda"], [])
    state = upgrade({" flags": {}, " variables": {"changes": [change], "data": [], "nodes": [], "tensors": {}}})
    assert state[" variables"]["changes"][0][3] == [("atom", "device", True), "cuda"]


@pytest.mark.parametrize("content", [[1, 2], {"model": {}, "step": 3}])
def test_a_file_of_another_program_stays_as_it_is(content):
    assert upgrade(content) is content


def test_a_run_below_a_launcher_has_the_name_that_0_7_0_gave_it():
    command = ["seamark._program", *LAUNCHER[1:], "--nproc-per-node", "2", "train.py", "auto-resume-launcher"]
    assert (STORED_LOOPS / "auto-resume-launcher" / identity_of(command, {})).is_dir()


@pytest.fixture
def run_of_0_4_0(tmp_path: Path) -> Path:
    (stored,) = RELEASED.glob("0.4.0/stored/auto-resume-loop/_seamark-*")
    return Path(shutil.copytree(stored, tmp_path / stored.name))


def test_the_index_of_0_4_0_is_read_as_the_start_of_its_record(run_of_0_4_0):
    (training,) = only(TrainingStarted, read_events(str(run_of_0_4_0)))
    assert training.directory == f"{run_of_0_4_0}/loop-1"
    (run_of_0_4_0 / "rank-0.json").write_text("{")
    with pytest.raises(DamagedRecord, match=r"rank-0\.json can't be read"):
        read_events(str(run_of_0_4_0))


def test_only_the_first_task_of_an_array_continues_the_run_that_0_4_0_named_without_it(run_of_0_4_0, monkeypatch):
    command = ["train.py", "auto-resume-loop"]
    monkeypatch.setenv("SEAMARK_FORMER_RUN_NAME", "")

    def find(task: str) -> tuple[str, str]:
        identity = identity_of(command, {"SLURM_ARRAY_TASK_ID": task})
        name = str(run_of_0_4_0.with_name(identity))
        monkeypatch.setenv(LOOPS_DIRECTORY, name)
        look_for_former_name(command)
        return identity, directory.find(name, RunRecord({}), Sources(), discards=False)

    try:
        identity, found = find("1")
        assert found == str(run_of_0_4_0)
        record = RunRecord({})
        record.places.append(found)
        record.add(TrainingStarted(0, ("site", 0), f"{found}/loop-1", identity=identity))
        assert find("1")[1] == found
        assert find("2")[1] == ""
    finally:
        directory.remove(str(run_of_0_4_0), {})
