"""An unchanged script with a loop of its own has the bits of torchrun with ``--auto-resume``, on several ranks."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from recipes.choices import PLAIN
from recipes.runners import started
from recipes.trial import Verdict, try_recipe
from support.checkout import PROGRAMS
from support.proofs import size
from support.standalone import standalone
from support.unchanged_scripts import check_same_training, train_plainly, train_with_faults

pytestmark = [pytest.mark.inprocess, pytest.mark.timeout(400)]

SCRIPT = PROGRAMS / "own_loops" / "on_ranks.py"


@pytest.mark.proof
@pytest.mark.parametrize(("kind", "ranks"), size([], [("ddp", 3), ("fsdp", 2)]))
def test_kills_and_a_sigterm_change_no_step(tmp_path: Path, kind: str, ranks: int) -> None:
    command, faults = [SCRIPT, kind], "backward:2,evaluation:4,update:8,term:10"
    terminal = train_with_faults(tmp_path, faults, command, ranks=ranks, code=143)
    assert terminal.count("/on_ranks.py:") == terminal.count("note:") == 1, terminal
    assert "to start again, remove" in train_with_faults(tmp_path, faults, command, ranks=ranks)
    plain = train_plainly(tmp_path / "plain", command, ranks=ranks)
    # The ranks stop one step after that of the SIGTERM. For three ranks this is the last, which has no snapshot.
    assert check_same_training(tmp_path / "out", plain, ranks=ranks)[-1] == (1 if ranks == 3 else 0)
    assert not list(tmp_path.rglob("_seamark-*"))


@pytest.mark.long
@pytest.mark.parametrize(
    ("kind", "reason"),
    [
        ("uneven", "a loop has ended on some ranks while the others"),
        ("probe", "not all ranks train in the loop at"),
    ],
)
def test_ranks_that_do_not_train_alike_go_on_without_snapshots(tmp_path: Path, kind: str, reason: str) -> None:
    terminal = train_with_faults(tmp_path, "none", [SCRIPT, kind])
    assert f"this training runs without auto-resume, because {reason}" in terminal
    assert "auto-resume is attached to the loop" in terminal
    plain = train_plainly(tmp_path / "plain", [SCRIPT, kind])
    assert json.loads((tmp_path / "out/result.json").read_text()) == json.loads((plain / "result.json").read_text())


LONG_NOTE = """
from seamark._worker.connection.notices import some, tell_user
import logging
logging.basicConfig()
names = tuple(f"name{number}" for number in range(12))
tell_user(f"these are lost: {some(names, ', ')}", names)
"""


def test_a_note_is_printed_once_and_why_has_its_whole_list(tmp_path: Path) -> None:
    (script := tmp_path / "note.py").write_text(LONG_NOTE)
    with standalone(tmp_path, "--preload", "none", script=script) as run:
        assert run.finish() == 0
        assert (run.text().count("these are lost"), "name11" in run.text()) == (1, False)
        assert "these are lost" in run.logs()
        assert "name11" in run.why()["notes"][0]


def with_line_after_update(home: Path, line: str) -> list:
    text = SCRIPT.read_text().replace("            total += loss", f"            {line}\n            total += loss")
    (home / "train.py").write_text(f"import seamark, time\n{text}")
    return [home / "train.py", "ddp"]


@pytest.mark.long
def test_a_long_evaluation_of_rank_0_after_the_first_step_costs_no_protection(tmp_path: Path) -> None:
    slow = "if rank == 0 and not os.path.exists('slept'): os.mkdir('slept'); time.sleep(33)"
    assert "is attached" in train_with_faults(tmp_path, "backward:8", with_line_after_update(tmp_path, slow))
    assert check_same_training(tmp_path / "out", train_plainly(tmp_path / "plain", [SCRIPT, "ddp"]))[0] < 8


@pytest.mark.long
def test_a_bug_in_the_snapshot_of_one_rank_holds_up_no_other(tmp_path: Path) -> None:
    bug = "if rank == epoch == 1: seamark._state.variables.variables.Variables.packed = None"
    terminal = train_with_faults(tmp_path, "none", with_line_after_update(tmp_path, bug))
    assert (terminal.count("has had an internal error"), terminal.count("note:")) == (1, 2), terminal
    assert check_same_training(tmp_path / "out", train_plainly(tmp_path / "plain", [SCRIPT, "ddp"])) == []


@pytest.mark.long
@pytest.mark.timeout(400)
def test_the_timing_of_steps_adds_no_compilation_to_ddp(tmp_path: Path) -> None:
    recipe = PLAIN | {"parallelism": "ddp", "compile": "yes", "batch_norm": "yes"}
    with started(tmp_path) as cluster:
        assert try_recipe(cluster, tmp_path / "trial", recipe, 0) == Verdict()
