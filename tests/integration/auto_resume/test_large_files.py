"""A file that no snapshot holds is right after a resume, or the job stops. One rank, without daemons."""

import gzip
import json

import pytest

from support.proofs import cases
from support.trials import ABORTED, KILLED, read, write

MOMENT = "torch.no_grad()(model[0])(torch.ones(4))"
AFTER_AN_HOUR = "from seamark._base import ladder; ladder.LONGEST_REPLAY = 0\n"
ARRAY = "import numpy; a = numpy.memmap('a', 'u1', 'w+', shape=5 << 20)"
ACCEPTS = {"SEAMARK_ACCEPT_DIFFERENCE": "1"}


def last_code(trial, out, script, **order):
    """A fall may need a restart."""
    return next(code for _ in range(4) if (code := trial(out, script, **order)) in (0, 1, ABORTED))


@pytest.mark.proof
@pytest.mark.parametrize(
    "update", cases(["a[n] += 1", "a[n : n + 1] = a[n : n + 1] + 1", "part = a[n : n + 1]; part += 1"])
)
def test_an_array_that_steps_add_to_stops_a_long_run(trial, tmp_path, script, update):
    write(script, AFTER_AN_HOUR + ARRAY, step=f"n = 4 * epoch + step; {update}; {MOMENT}")
    out = tmp_path / "run"
    assert trial(out, script, kill_at=18) == KILLED
    assert last_code(trial, out, script) == ABORTED, read(out)
    assert "a, which training changes in place" in read(out)
    assert trial(out, script, variables=ACCEPTS) == 0


@pytest.mark.parametrize(("update", "kill_at"), [("a[n] = 1", 18), ("a[n] = a[n - 1] or 1", 18), ("a[n] += 1", 19)])
def test_an_array_that_is_overwritten_or_not_ahead_lets_a_long_run_go_on(trial, tmp_path, script, update, kill_at):
    write(script, AFTER_AN_HOUR + ARRAY, step=f"n = 4 * epoch + step; {update}; {MOMENT}")
    out = tmp_path / "run"
    assert trial(out, script, kill_at=kill_at) == KILLED
    assert trial(out, script) == 0, read(out)
    assert (out / "a").read_bytes()[:13] == 12 * b"\1" + b"\0"


TWO_LOOPS = """\
import gzip, torch
from parts import build, update
from seamark._base import ladder
{set_up}
for fold in range(2):
    ladder.LONGEST_REPLAY = 3600 * fold
    model, optimizer = build()
    for step in range(4):
        n = 4 * fold + step
        update(optimizer, model(torch.randn(4, 4)).square().mean())
        {add}
        torch.no_grad()(model[0])(torch.ones(4))
"""
APPEND = "with gzip.open('a', 'at', 0) as file: print(n, ' ' * (2 << 20), file=file)"


def numbers_in(path):
    return list(map(int, gzip.decompress(path.read_bytes()).split()))


@pytest.mark.parametrize("kill_at", [15, 21], ids=["before a snapshot", "after one"])
def test_a_file_that_is_ahead_stops_a_run_whose_earlier_training_was_long(trial, tmp_path, script, kill_at):
    script.write_text(TWO_LOOPS.format(set_up="", add=APPEND))
    out = tmp_path / "run"
    assert trial(out, script, kill_at=kill_at) == KILLED
    before = numbers_in(out / "a")
    assert last_code(trial, out, script) == ABORTED, (numbers_in(out / "a"), read(out))
    assert numbers_in(out / "a")[: len(before)] == before


def test_a_file_that_fits_the_snapshot_needs_no_replay_of_a_long_training(trial, tmp_path, script):
    script.write_text(TWO_LOOPS.format(set_up="", add=APPEND))
    out = tmp_path / "run"
    assert trial(out, script, kill_at=19) == KILLED
    assert last_code(trial, out, script) == 0, read(out)
    assert numbers_in(out / "a") == list(range(8)), read(out)
    assert not list(out.glob("a.*"))


@pytest.mark.parametrize(("add", "code"), [("a[n] = 1", 0), ("a[n] += 1", ABORTED)])
def test_an_array_of_two_trainings_stops_the_run_only_if_steps_add_to_it(trial, tmp_path, script, add, code):
    script.write_text(TWO_LOOPS.format(set_up=ARRAY, add=add))
    out = tmp_path / "run"
    assert trial(out, script, kill_at=21) == KILLED
    assert last_code(trial, out, script) == code, read(out)
    assert code or (out / "a").read_bytes()[:9] == 8 * b"\1" + b"\0"
    assert not list(out.glob("a.*"))


HISTORY = f"rows.append(total); Path('a.json').write_text(json.dumps(rows)); {MOMENT}"
LOSES_ROWS = {"SEAMARK_LEAVE_OUT": "rows"}


def test_a_history_that_is_rewritten_from_a_lost_object_is_replayed(trial, tmp_path, script):
    write(script, "rows = []", step=HISTORY)
    out = tmp_path / "run"
    assert trial(out, script, kill_at=24, variables=LOSES_ROWS) == KILLED
    assert last_code(trial, out, script, variables=LOSES_ROWS) == 0
    assert len(json.loads(read(out, "a.json"))) == 12, read(out)
    assert not list(out.glob("a.json.*"))


def test_a_history_that_is_rewritten_from_a_lost_object_stops_a_long_run(trial, tmp_path, script):
    write(script, AFTER_AN_HOUR + "rows = []", step=HISTORY)
    out = tmp_path / "run"
    assert trial(out, script, kill_at=24, variables=LOSES_ROWS) == KILLED
    assert last_code(trial, out, script, variables=LOSES_ROWS) == ABORTED, read(out)
    assert len(json.loads(read(out, "a.json"))) == 8
    assert trial(out, script, variables=LOSES_ROWS | ACCEPTS) == 0
    (kept,) = out.glob("a.json.before-step-*")
    assert len(json.loads(kept.read_text())) == 8
    assert kept.name in read(out)
