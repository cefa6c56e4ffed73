"""The stored copies of files that are open, or are being written, when they are uploaded. Without daemons."""

import contextlib
import gzip
import lzma
import os
import re
import shutil
import sqlite3
import subprocess
import zipfile

import pytest

from seamark._base.environment import AUTO_RESUME
from support.proofs import cases
from support.standalone import SEAMARK
from support.trials import KILLED, read, write

STEPS = list(range(12))


@pytest.fixture
def variables(tmp_path):
    return {
        "SEAMARK_CHECKPOINT_DIR": str(tmp_path / "saves"),
        "SEAMARK_COPY_OUTPUTS": "1",
        "SEAMARK_EXCLUDE_OUTPUTS": "moments",
    }


def downloaded(tmp_path):
    command = [*SEAMARK, "checkpoints", "download", tmp_path / "saves", tmp_path / "copy"]
    subprocess.run(command, check=True)
    return tmp_path / "copy"


def unpacked(module):
    return lambda path: module.decompress(path.read_bytes()).split()


def rows(path):
    with contextlib.closing(sqlite3.connect(path)) as database:
        return [number for (number,) in database.execute("select n from t")]


def keys(path):
    with pytest.importorskip("h5py").File(path) as file:
        return sorted(map(int, file))


DATABASE = "import sqlite3; a = sqlite3.connect('a', isolation_level=None); a.execute('create table t (n)')"
INSERT = "a.execute('insert into t values (?)', (n,))"
WRITERS = {
    "gzip": ("import gzip; a = gzip.open('a', 'wt')", "print(n, file=a)", unpacked(gzip)),
    "xz": ("import lzma; a = lzma.open('a', 'wt')", "print(n, file=a)", unpacked(lzma)),
    "zip": (
        "import zipfile; a = zipfile.ZipFile('a', 'w')",
        "a.writestr(str(n), '')",
        lambda path: zipfile.ZipFile(path).namelist(),
    ),
    "hdf5": ("import h5py; a = h5py.File('a', 'w')", "a[str(n)] = n", keys),
    "parquet": (
        "import pyarrow.parquet; a = pyarrow.parquet.ParquetWriter('a', pyarrow.schema([('n', 'int64')]))",
        "a.write_table(pyarrow.table({'n': [n]}))",
        lambda path: pytest.importorskip("pyarrow.parquet").read_table(path)["n"].to_pylist(),
    ),
    "database": (DATABASE, INSERT, rows),
    "write-ahead log": (f"{DATABASE}; a.execute('pragma journal_mode=wal').fetchall()", INSERT, rows),
    "memmap": ("import numpy; a = numpy.memmap('a', 'u1', 'w+', shape=12)", "a[n] = n", lambda path: path.read_bytes()),
}
LIBRARIES = {"hdf5": "h5py", "parquet": "pyarrow"}


@pytest.mark.proof
@pytest.mark.parametrize("kind", cases(WRITERS))
def test_a_file_that_the_script_never_closes_is_stored_whole(trial, tmp_path, script, variables, kind):
    if kind in LIBRARIES:
        pytest.importorskip(LIBRARIES[kind])
    set_up, step, numbers_in = WRITERS[kind]
    write(script, f"{set_up}\nsys.kept = a", step=f"n = 4 * epoch + step; {step}")
    assert trial(out := tmp_path / "run", script, variables=variables) == 0, read(out)
    assert "not closed" not in read(out)
    assert list(map(int, numbers_in(downloaded(tmp_path) / "a"))) == STEPS


def test_a_file_stays_open_and_is_named_if_a_finalizer_may_write_to_it(trial, tmp_path, script, variables):
    logger = "class Logger:\n    def __del__(self): print('end', file=a)\nsys.kept = Logger(), a"
    write(script, f"{WRITERS['gzip'][0]}\n{logger}", step="print(step, file=a, flush=True)")
    assert trial(out := tmp_path / "run", script, variables=variables) == 0, read(out)
    assert "may lack the end: ./a" in read(out)


CHILD = "if not os.fork():\n    {}\n    time.sleep(100)\n    os._exit(0)"


def test_a_closed_file_is_not_open_because_a_child_has_inherited_it(trial, tmp_path, script, variables):
    set_up, step, numbers_in = WRITERS["gzip"]
    set_up += "\n" + CHILD.format("pass")
    write(script, set_up, step=f"n = 4 * epoch + step; {step}", end="epoch < 2 or a.close()")
    assert trial(out := tmp_path / "run", script, variables=variables) == 0, read(out)
    assert "not closed" not in read(out)
    assert list(map(int, numbers_in(downloaded(tmp_path) / "a"))) == STEPS


def test_a_file_that_a_child_has_opened_itself_is_named(trial, tmp_path, script, variables):
    child = CHILD.format("b = open('out/b', 'wb', 0); b.write(b'begun')")
    wait = "while not os.path.exists('out/b'): time.sleep(0.01)"
    write(script, f"os.mkdir('out')\n{child}\n{wait}", step="Path('out/a').write_bytes(b'a')")
    assert trial(out := tmp_path / "run", script, variables=variables) == 0, read(out)
    assert "may lack the end: ./out/b" in read(out)


REWRITERS = {
    "hdf5": "with h5py.File('a', 'w') as a: a.update(dict.fromkeys(map(str, seen), 0))",
    "parquet": "pyarrow.parquet.write_table(pyarrow.table({'n': seen}), 'a')",
}


@contextlib.contextmanager
def half_written(path, seed):
    """A process of the job has begun to write the file again, as a later step does during an upload."""
    with path.open("r+b") as file:
        file.truncate(100)
        writer = subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=file, env=os.environ | {AUTO_RESUME: seed})
    with writer:
        yield


@pytest.mark.parametrize("kind", REWRITERS)
def test_a_new_machine_uses_a_checkpoint_although_compiled_code_was_rewriting_a_file(
    trial, tmp_path, script, variables, kind
):
    pytest.importorskip(LIBRARIES[kind])
    set_up = f"import {'h5py' if kind == 'hdf5' else 'pyarrow.parquet'}\nseen = []"
    set_up += f"\nprint('seed', os.environ['{AUTO_RESUME}'], flush=True)"
    write(script, set_up, step=f"seen.append(4 * epoch + step)\n        {REWRITERS[kind]}")
    first = tmp_path / "first"
    assert trial(first, script, kill_at=15, variables=variables) == KILLED, read(first)
    with half_written(first / "a", re.search(r"seed (\S+)", read(first))[1]):
        assert trial(first, script, ends_job=True, variables=variables) == 0, read(first)
    shutil.rmtree(first)
    assert trial(out := tmp_path / "second", script, variables=variables) == 0, read(out)
    assert "resumed from step" in read(out)
    assert "is not used" not in read(out)
    assert WRITERS[kind][2](out / "a") == STEPS
