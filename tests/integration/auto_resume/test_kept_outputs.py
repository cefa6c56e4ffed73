"""A resume destroys no output: it continues a file, or keeps both parts and says so. One rank, without daemons."""

import contextlib
import gzip
import json
import sqlite3
import zipfile

import pytest

from support.proofs import cases
from support.trials import ABORTED, KILLED, check_same_tree, leave_on_disk, notes, read, tree, write

# The forward pass is a moment for a kill, between a step's write and the next snapshot.
MOMENT = "torch.no_grad()(model[0])(torch.ones(4))"
OUT = "import gzip, numpy, sqlite3, zipfile\nos.mkdir('out')\n"


def said(out, *words):
    return any(all(word in note for word in words) for note in notes(out))


def rows(path):
    return [number for (number,) in sqlite3.connect(path).execute("select n from t")]


def killed_once(trial, out, script, kill_at=18, **order):
    assert [trial(out, script, kill_at=kill_at, **order), trial(out, script, **order)] == [KILLED, 0], read(out)
    assert not list(out.glob("_seamark*"))


@pytest.mark.parametrize(
    ("set_up", "step"),
    [
        ("a = numpy.memmap('a.dat', float, 'w+', shape=4)", "a[step] += total"),
        ("a = numpy.lib.format.open_memmap('a.npy', 'w+', float, (4,))", "a[step] += total"),
        ("Path('h').write_text('[]')", "h = json.load(open('h')); Path('h').write_text(json.dumps([*h, total]))"),
        ("", "open('out/a.z', 'ab').close(); gzip.GzipFile('out/a.z', 'ab', mtime=0).write(b'%f' % total)"),
        ("log = open('a.bin', 'ab', 0)", "log.write(b'%f' % total)"),
        ("", "Path(f'out/{len(os.listdir(\"out\"))}.bin').write_bytes(b'%f' % total)"),
    ],
    ids=["memmap", "npy", "history", "appended gzip", "appended bytes", "numbered by a listing"],
)
def test_repeated_steps_see_the_files_that_they_saw_first(trial, tmp_path, script, set_up, step):
    write(script, OUT + set_up, step=f"{step}; {MOMENT}")
    check_same_tree(trial, tmp_path, script, (15, 9))


@pytest.mark.parametrize("size", [4, 1 << 20], ids=["in the snapshots", "too large for them"])
def test_the_top_of_an_epoch_finds_the_array_that_an_earlier_epoch_has_made(trial, tmp_path, script, size):
    top = f"a = numpy.memmap('out/a', float, 'r+' if epoch else 'w+', shape={size}); a[epoch] = epoch + 1"
    write(script, NO_REPLAY + OUT, top=top, step=f"a[3] = total; {MOMENT}")
    assert trial(plain := tmp_path / "plain", script, resumes=False) == 0
    killed_once(trial, out := tmp_path / "run", script, kill_at=21)
    assert tree(out) == tree(plain)


@pytest.mark.parametrize(
    ("path", "set_up"),
    [
        ("a.db", "os.path.exists('a.db') and os.remove('a.db')"),
        ("out/a.db", ""),
        ("a.db", "sqlite3.connect('a.db').execute('pragma journal_mode=wal')"),
        ("a.db", ""),
    ],
    ids=["removed at the start", "in its directory", "with a write-ahead log", "in the working directory"],
)
def test_a_database_of_the_run_has_each_step_once(trial, tmp_path, script, path, set_up):
    set_up += f"\ndb = sqlite3.connect('{path}', isolation_level=None); db.execute('create table t (n primary key)')"
    write(script, OUT + set_up, step=f"db.execute('insert into t values (?)', (4 * epoch + step,)); {MOMENT}")
    killed_once(trial, out := tmp_path / "run", script)
    assert rows(out / path) == list(range(12))
    assert not said(out, "a.db")


def test_a_database_that_other_jobs_may_share_keeps_their_rows(trial, tmp_path, script):
    set_up = "db = sqlite3.connect('all.db', isolation_level=None); db.execute('create table if not exists t (n)')"
    write(script, OUT + set_up, step=f"db.execute('insert into t values (1)'); {MOMENT}")
    out = tmp_path / "run"
    assert trial(out, script, kill_at=18) == KILLED
    sqlite3.connect(out / "all.db", isolation_level=None).execute("insert into t values (2)")
    assert trial(out, script) == 0
    assert 2 in rows(out / "all.db")
    assert said(out, "all.db twice", "others write there too")


def test_a_database_keeps_the_rows_that_another_job_adds_during_the_training(trial, tmp_path, script):
    set_up = "db = sqlite3.connect('all.db', isolation_level=None); db.execute('create table if not exists t (n)')"
    other = "sqlite3.connect('file:all.db', uri=True, isolation_level=None).execute('insert into t values (2)')"
    step = f"'OTHER' in os.environ and epoch and (time.sleep(0.02), {other}); db.execute('insert into t values (1)')"
    write(script, f"import time\n{OUT}{set_up}", step=f"{step}; {MOMENT}")
    out = tmp_path / "run"
    assert trial(out, script, kill_at=18, variables={"OTHER": "1"}) == KILLED
    added = rows(out / "all.db").count(2)
    assert trial(out, script) == 0
    assert rows(out / "all.db").count(2) == added > 0


def test_a_database_from_before_the_run_has_each_step_once(trial, tmp_path, script):
    sqlite3.connect(path := tmp_path / "a.db", isolation_level=None).execute("create table t as select -1 as n")
    set_up = f"db = sqlite3.connect('{path}')"
    write(
        script, OUT + set_up, step=f"db.execute('insert into t values (?)', (4 * epoch + step,)); db.commit(); {MOMENT}"
    )
    killed_once(trial, tmp_path / "run", script)
    assert rows(path) == list(range(-1, 12))


def test_uncommitted_rows_are_written_again(trial, tmp_path, script):
    set_up = "db = sqlite3.connect('a.db'); db.execute('create table t (n)')"
    step = f"db.execute('insert into t values (?)', (4 * epoch + step,)); {MOMENT}"
    write(script, OUT + set_up, step=step, end="db.commit()")
    killed_once(trial, out := tmp_path / "run", script)
    assert rows(out / "a.db") == list(range(12))


def test_an_array_that_is_too_large_for_snapshots_has_each_step_once(trial, tmp_path, script):
    set_up = "a = numpy.memmap('a.dat', 'u1', 'w+', shape=5 << 20)"
    write(script, OUT + set_up, step=f"a[4 * epoch + step] += 1; a.flush(); {MOMENT}")
    killed_once(trial, out := tmp_path / "run", script)
    assert (out / "a.dat").read_bytes()[:13] == 12 * b"\1" + b"\0"
    assert said(out, "a.dat, which training changes in place")


def test_a_dataset_that_is_opened_for_writing_and_only_read_is_left_alone(trial, tmp_path, script):
    (data := tmp_path / "data").write_bytes(bytes(64))
    write(script, OUT + f"a, b = numpy.memmap('{data}'), open('{data}', 'r+b')", step="total += a[step]")
    check_same_tree(trial, tmp_path, script)


NUMBERS = "print(4 * epoch + step, file=log, flush=True)"


def lines_of(path):
    """An earlier part lacks its footer."""
    found = []
    with gzip.open(path) as file, pytest.raises(EOFError) if "before" in path.name else contextlib.nullcontext():
        found.extend(map(int, file))
    return found


ACCEPTS = {"SEAMARK_ACCEPT_DIFFERENCE": "1"}
NO_REPLAY = "from seamark._base import ladder; ladder.LONGEST_REPLAY = 0\n"


def write_stream(script, mode, set_up=""):
    set_up += OUT + f"log = gzip.open('a.gz', '{mode}')"
    write(script, set_up, step=f"{NUMBERS}; {MOMENT}", end="epoch < 2 or log.close()")


@pytest.mark.parametrize("mode", ["wt", "at"])
def test_a_stream_has_each_step_once(trial, tmp_path, script, mode):
    write_stream(script, mode)
    killed_once(trial, out := tmp_path / "run", script)
    assert [lines_of(path) for path in out.glob("a.gz*")] == [list(range(12))]


@pytest.mark.parametrize("mode", ["wt", "at"])
def test_without_a_replay_a_stream_stops_the_job_or_is_kept_in_two_parts(trial, tmp_path, script, mode):
    write_stream(script, mode, NO_REPLAY)
    out = tmp_path / "run"
    assert trial(out, script, kill_at=18) == KILLED
    assert said(out, "a.gz, which stays open")
    first = (out / "a.gz").read_bytes()
    assert trial(out, script) == ABORTED, read(out)
    assert [path.read_bytes() for path in out.glob("a.gz*")] == [first]
    assert trial(out, script, variables=ACCEPTS) == 0
    (earlier,) = out.glob("a.gz.before-step-*")
    step = int(earlier.name.rpartition("-")[2])
    assert (lines_of(earlier), lines_of(out / "a.gz")) == (list(range(6)), list(range(step, 12)))
    assert said(out, earlier.name)


def test_a_stream_of_compiled_code_is_found_by_its_descriptor(trial, tmp_path, script):
    set_up = "import ctypes; libc = ctypes.CDLL(None); log = libc.creat(b'native', 0o644)"
    write(script, set_up, step=f"libc.write(log, b'x', 1); {MOMENT}")
    killed_once(trial, out := tmp_path / "run", script)
    assert [path.read_bytes() for path in out.glob("native*")] == [12 * b"x"]


@pytest.mark.parametrize("is_closed", [True, False])
def test_a_descriptor_that_mkstemp_has_left_open_is_no_stream(trial, tmp_path, script, is_closed):
    set_up = "import tempfile; cache = gzip.open(tempfile.mkstemp(dir='out')[1], 'wb'); cache.write(b'x')"
    write(script, f"{OUT}{set_up}; {is_closed} and cache.close()")
    assert trial(out := tmp_path / "run", script) == 0, read(out)
    assert said(out, "which stays open") is not is_closed


def test_a_stream_comes_back_if_the_setup_fails_and_survives_a_kill_in_it(trial, tmp_path, script):
    fault = "os.environ.get('FAULT') and eval(os.environ['FAULT'])"
    write(script, NO_REPLAY + OUT + f"log = gzip.open('a.gz', 'wt'); {fault}", step=f"{NUMBERS}; {MOMENT}")
    out = tmp_path / "run"
    assert trial(out, script, kill_at=18) == KILLED
    first = (out / "a.gz").read_bytes()
    assert trial(out, script, variables={"FAULT": "1 / 0"}) == 1
    assert (out / "a.gz").read_bytes() == first
    assert trial(out, script, variables={"FAULT": "os.kill(os.getpid(), 9)"}) == KILLED
    assert trial(out, script, variables=ACCEPTS) == 0
    assert [path.read_bytes() for path in out.glob("a.gz.*")] == [first]


def test_the_finished_stream_of_an_earlier_loop_stays_whole(trial, tmp_path, script):
    script.write_text(
        "import gzip, torch\nfrom parts import build, update\n"
        "for fold in range(2):\n"
        "    model, optimizer = build()\n"
        "    with gzip.open(f'{fold}.gz', 'wt') as log:\n"
        "        for step in range(4):\n"
        "            update(optimizer, model(torch.randn(4, 4)).square().mean())\n"
        "            print(step, file=log, flush=True)\n"
    )
    killed_once(trial, out := tmp_path / "run", script, kill_at=14)
    assert lines_of(out / "0.gz") == list(range(4))
    assert not list(out.glob("0.gz.*"))


def test_closed_event_files_stay(trial, tmp_path, script):
    set_up = "from torch.utils.tensorboard import SummaryWriter"
    write(script, set_up, end="w = SummaryWriter('board'); w.add_scalar('held_out', total, epoch); w.close()")
    killed_once(trial, out := tmp_path / "run", script, kill_at=21)
    assert sum(path.read_bytes().count(b"held_out") for path in out.glob("board/*")) == 3


def test_lines_that_the_run_does_not_write_again_are_kept_and_named(trial, tmp_path, script):
    step = f"'ONCE' in os.environ and (epoch, step) == (2, 3) and print('once', file=log, flush=True); {MOMENT}"
    write(script, "log = open('log.txt', 'w')", step=step)
    out = tmp_path / "run"
    assert trial(out, script, kill_at=36, variables={"ONCE": "1"}) == KILLED
    assert trial(out, script) == 0
    (kept,) = out.glob("log.txt.before-step-*")
    assert (kept.read_text(), read(out, "log.txt")) == ("once\n", "")
    assert said(out, "has not written again", kept.name)


def test_a_later_job_restores_an_array_from_the_checkpoint(trial, tmp_path, script):
    write(script, OUT + "a = numpy.memmap('a.dat', float, 'w+', shape=4)", step="a[step] += total")
    assert trial(plain := tmp_path / "plain", script, resumes=False) == 0
    leave_on_disk(trial, out := tmp_path / "run", script)
    (out / "a.dat").unlink()
    assert trial(out, script) == 0
    assert tree(out) == tree(plain)


def test_later_files_stay_hidden_after_a_snapshot_among_the_repeated_steps(trial, tmp_path, script):
    write(script, OUT, step=f"Path(f'out/{{len(os.listdir(\"out\"))}}.bin').write_bytes(b'%f' % total); {MOMENT}")
    assert trial(plain := tmp_path / "plain", script, resumes=False) == 0
    assert trial(out := tmp_path / "run", script, kill_at=33, rare=True) == KILLED
    assert [trial(out, script, kill_at=7), trial(out, script)] == [KILLED, 0]
    assert tree(out) == tree(plain)


REOPENED = {
    "gzip": (
        "with gzip.open('a', 'at') as file: print(n, file=file)",
        lambda path: gzip.decompress(path.read_bytes()).split(),
    ),
    "zip": (
        "with zipfile.ZipFile('a', 'a') as file: file.writestr(str(n), '')",
        lambda path: zipfile.ZipFile(path).namelist(),
    ),
    "json": (
        "Path('a').write_text(json.dumps([*(json.loads(Path('a').read_text()) if os.path.exists('a') else ()), n]))",
        lambda path: json.loads(path.read_text()),
    ),
}


def write_reopened(script, kind):
    write(
        script, f"import gzip, zipfile\ndef add(n):\n    {REOPENED[kind][0]}", step=f"add(4 * epoch + step); {MOMENT}"
    )


@pytest.mark.proof
@pytest.mark.parametrize("room", [{}, {"SEAMARK_SNAPSHOT_MEGABYTES": "0"}], ids=["from a snapshot", "from step 0"])
@pytest.mark.parametrize("kind", cases(REOPENED))
def test_a_reopened_file_in_the_working_directory_has_each_step_once(trial, tmp_path, script, kind, room):
    write_reopened(script, kind)
    out = tmp_path / "run"
    assert [trial(out, script, kill_at=moment, variables=room) for moment in (18, 9, 0)] == [KILLED, KILLED, 0]
    assert list(map(int, REOPENED[kind][1](out / "a"))) == list(range(12)), read(out)
    assert not list(out.glob("a.*"))


@pytest.mark.proof
@pytest.mark.parametrize("kill_at", [3, 11, 15])
@pytest.mark.parametrize("kind", cases(REOPENED))
def test_a_reopened_file_of_two_loops_has_each_step_once(trial, tmp_path, script, kind, kill_at):
    script.write_text(
        "import gzip, json, os, torch, zipfile\nfrom pathlib import Path\nfrom parts import build, update\n"
        f"def add(n):\n    {REOPENED[kind][0]}\n"
        "for fold in range(2):\n"
        "    model, optimizer = build()\n"
        "    for step in range(4):\n"
        "        add(4 * fold + step)\n"
        "        update(optimizer, model(torch.randn(4, 4)).square().mean())\n"
    )
    killed_once(trial, out := tmp_path / "run", script, kill_at=kill_at, rare=True)
    assert "falls back" not in read(out)
    assert list(map(int, REOPENED[kind][1](out / "a"))) == list(range(8)), read(out)
    assert not list(out.glob("a.*"))


TWO_LOOPS = """\
import gzip, json, os, sqlite3, torch, zipfile
from pathlib import Path
from parts import build, update
{set_up}
def add(n):
    {add}
for fold in range(2):
    model, optimizer = build()
    for step in range(4):
        add(4 * fold + step)
        update(optimizer, model(torch.randn(4, 4)).square().mean())
"""
IN_PLACE = {kind: ("", *each) for kind, each in REOPENED.items()} | {
    "database": (
        "db = sqlite3.connect('a', isolation_level=None); db.execute('create table if not exists t (n)')",
        "db.execute('insert into t values (?)', (n,))",
        rows,
    )
}


@pytest.mark.proof
@pytest.mark.parametrize("kills", [(13,), (13, 5), (13, 11)], ids=str)
@pytest.mark.parametrize("kind", cases(IN_PLACE))
def test_a_file_has_each_step_once_if_a_stream_has_an_earlier_loop_replayed(trial, tmp_path, script, kind, kills):
    set_up, add, numbers_in = IN_PLACE[kind]
    set_up += "\nlog = gzip.open('b.gz', 'wt')"
    script.write_text(TWO_LOOPS.format(set_up=set_up, add=f"print(n, file=log)\n    {add}") + "log.close()")
    out = tmp_path / "run"
    assert [trial(out, script, kill_at=moment) for moment in (*kills, 0)] == [KILLED] * len(kills) + [0], read(out)
    assert list(map(int, numbers_in(out / "a"))) == lines_of(out / "b.gz") == list(range(8)), read(out)
    assert not list(out.glob("a.*"))


@pytest.mark.parametrize("kill_at", [13, 15])
def test_a_large_file_of_two_loops_has_each_step_once(trial, tmp_path, script, kill_at):
    add = "with gzip.open('a', 'at', 0) as file: print(n, ' ' * (2 << 20), file=file)"
    script.write_text(TWO_LOOPS.format(set_up="", add=add))
    assert trial(out := tmp_path / "run", script, kill_at=kill_at) == KILLED
    # A fall may need a restart.
    assert 0 in (trial(out, script) for _ in range(3)), read(out)
    assert lines_of(out / "a") == list(range(8)), read(out)


NATIVE = {
    "h5py": ("with h5py.File('a', 'w') as file: file['n'] = range(n + 1)", lambda h5py, path: h5py.File(path)["n"]),
    "pyarrow.parquet": (
        "pyarrow.parquet.write_table(pyarrow.table({'n': range(n + 1)}), 'a')",
        lambda parquet, path: parquet.read_table(path),
    ),
}


@pytest.mark.parametrize("last", [4, 7])
@pytest.mark.parametrize("library", NATIVE)
def test_an_earlier_loop_leaves_what_compiled_code_has_written_in_a_later_one(trial, tmp_path, script, library, last):
    module = pytest.importorskip(library)
    add, rows_in = NATIVE[library]
    script.write_text(TWO_LOOPS.format(set_up=f"import {library}", add=f"if n > {last}: return\n    {add}"))
    killed_once(trial, out := tmp_path / "run", script, kill_at=15)
    assert len(rows_in(module, out / "a")) == last + 1, read(out)
    assert not [*out.glob("a.*"), *out.glob(".*")]


@pytest.mark.parametrize("clears", [False, True], ids=["kept", "removed by a shell"])
@pytest.mark.parametrize("name", ["os.getpid()", "time.time_ns()"])
def test_a_log_has_one_name_after_an_attempt_that_has_failed_in_its_setup(trial, tmp_path, script, name, clears):
    set_up = f"log = open(f'scores-{{{name}}}.csv', 'w'); assert 'FAULT' not in os.environ"
    write(script, set_up, step=f"{NUMBERS}; {MOMENT}")
    out = tmp_path / "run"
    assert trial(out, script, variables={"FAULT": "1"}) == 1
    (unused,) = out.glob("scores-*")
    if clears:
        unused.unlink()
    killed_once(trial, out, script)
    assert [path.read_text().split() for path in out.glob("scores-*")] == [list(map(str, range(12)))], read(out)


TRAINER = """\
import gzip, os, torch
from transformers import Trainer, TrainerCallback, TrainingArguments
from transformers.trainer_utils import get_last_checkpoint

class Net(torch.nn.Linear):
    def forward(self, rows):
        return {"loss": super().forward(rows).square().mean()}

class Logging(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        add(state.global_step)

def train(out, steps):
    os.makedirs(out, exist_ok=True)
    arguments = TrainingArguments(out, use_cpu=True, max_steps=steps, save_steps=4, report_to="none", disable_tqdm=True)
    trainer = Trainer(Net(4, 1), arguments, train_dataset=[{"rows": torch.ones(4)}] * 128, callbacks=[Logging()])
    trainer.train(resume_from_checkpoint=get_last_checkpoint(out))
"""
WITH_STREAM = """
def add(n):
    print(n, file=log)
    torch.save(n, "out/latest.pt")

with gzip.open("a.gz", "wt") as log:
    train("out", 12)
"""
WITH_LARGE_FILE = """
def add(n):
    with gzip.open("a.gz", "at", 0) as file:
        print(n, " " * (2 << 20), file=file)

train("first", 3)
train("second", 4)
"""


@pytest.mark.long
@pytest.mark.timeout(600)
def test_a_large_file_of_two_trainers_has_each_step_once(trial, tmp_path, script):
    script.write_text(TRAINER + WITH_LARGE_FILE)
    killed_once(trial, out := tmp_path / "run", script, kill_at=13)
    assert lines_of(out / "a.gz") == [1, 2, 3, 1, 2, 3, 4], read(out)


@pytest.mark.long
@pytest.mark.timeout(600)
def test_a_save_that_is_newer_than_the_state_does_not_cost_a_trainer_its_stream(trial, tmp_path, script):
    script.write_text(TRAINER + WITH_STREAM)
    out = tmp_path / "run"
    assert [trial(out, script, kill_at=13), trial(out, script, ends_job=True)] == [KILLED, 0], read(out)
    # A job that is killed outright has saved such files after its last checkpoint.
    (out / "out/latest.pt").touch()
    assert trial(out, script) == 0, read(out)
    assert lines_of(out / "a.gz") == list(range(1, 13)), read(out)


def test_a_history_that_is_first_reopened_after_the_snapshot_needs_no_fall(trial, tmp_path, script):
    write_reopened(script, "json")
    killed_once(trial, out := tmp_path / "run", script, kill_at=12, rare=True)
    assert json.loads(read(out, "a")) == list(range(12))
    assert "falls back" not in read(out)


def test_a_reopened_file_keeps_the_rows_of_another_job(trial, tmp_path, script):
    write_reopened(script, "json")
    out = tmp_path / "run"
    assert trial(out, script, kill_at=18) == KILLED
    (out / "a").write_text(json.dumps([*json.loads(read(out, "a")), 99]))
    assert [trial(out, script, kill_at=9), trial(out, script)] == [KILLED, 0]
    assert 99 in json.loads(read(out, "a"))
