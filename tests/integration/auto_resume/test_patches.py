"""A program can't tell a patched function from the original, and the table of patches lists each one.

Libraries that are not installed are left out. ``scripts/test-frameworks.sh`` runs this file with them.
"""

from __future__ import annotations

import inspect
import json
import os
import pickle
import subprocess
import sys
from pathlib import Path

import pytest

from seamark._base.patch_table import PERMANENT, REGISTERED, TEMPORARY, When
from support.checkout import PROGRAMS, ROOT
from support.patch_targets import is_installed, names_in, owner_of, places_of
from support.quiet_trackers import QUIET_TRACKERS
from support.standalone import standalone

pytestmark = pytest.mark.timeout(600)

IN_THE_JOB = (When.WORKER, When.AUTO, When.RESUME, When.SNAPSHOTS)
RENAMED = {
    "torch.distributed.distributed_c10d.rendezvous",
    "importlib.machinery.SourceFileLoader.get_code",
    "torch.autograd._engine_run_backward",
}
"""These pickle under the name of the patched place, because the original stays in the place that defines it."""
CLASS_METHODS = {"clearml.Task._create_dev_task"}
"""In plain Python, dill and cloudpickle copy their code. Patched ones pickle by name, and load as the originals."""


@pytest.fixture(scope="module", autouse=True)
def _quiet_trackers(tmp_path_factory):
    """These tests import all installed trackers."""
    home = str(tmp_path_factory.mktemp("home"))
    os.environ.update(QUIET_TRACKERS, HOME=home, TMPDIR=home)


def installed_names(rows) -> list[str]:
    return sorted({name for row in rows for name in names_in(row.targets) if is_installed(name)})


def run_plainly(home: Path, script: Path, *arguments: str) -> None:
    subprocess.run([sys.executable, script, *arguments], cwd=home, check=True, timeout=280)


def run_as_job(home: Path, script: Path, *arguments: str) -> str:
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(home)
        with standalone(home, "--auto-resume", script=script, arguments=arguments, quiet=False) as run:
            assert run.process.wait(280) == 0, run.text()
            return run.text()


@pytest.fixture(scope="module")
def reports(tmp_path_factory):
    """The reports of plain Python and of a job that has resumed, and so has all of its patches."""
    # The last step may have been a measured one.
    rows = (row for row in TEMPORARY if row.when is When.WORKER or row.module == "_worker/activity/compute_time.py")
    found, others = [], ["sys.excepthook", *installed_names(rows)]
    for run in (run_plainly, run_as_job):
        home = tmp_path_factory.mktemp("patches")
        (home / "targets.json").write_text(json.dumps([installed_names(PERMANENT), others]))
        if run is run_as_job:
            (home / "fail").touch()
        run(home, PROGRAMS / "report_patches.py", str(ROOT / "tests"), str(home))
        found.append(pickle.loads((home / "report").read_bytes()))
    return found


def test_each_target_exists():
    def is_set_on_objects(name: str) -> bool:
        kinds, attribute = getattr(owner_of(name), "__mro__", [None])[:-1], name.rpartition(".")[2]
        return any(f"self.{attribute}" in inspect.getsource(kind) for kind in kinds)

    names = [name for name in installed_names((*PERMANENT, *TEMPORARY, *REGISTERED)) if not name.endswith("?")]
    assert [name for name in names if not places_of(name) and not is_set_on_objects(name)] == []


def test_a_job_has_no_patch_without_a_row(reports):
    assert reports[1]["unlisted"] == []


def test_a_job_has_the_patches_of_its_rows(reports):
    plain, job = ({name for name, looks in report["looks"].items() if looks["is_patched"]} for report in reports)
    names = installed_names(row for row in PERMANENT if row.when in IN_THE_JOB)
    assert not plain
    assert {name for name in names if "*" not in name and "?" not in name} - job == set()


@pytest.mark.parametrize("aspect", ["name", "doc", "signature", "binds"])
def test_a_patched_function_looks_like_the_original(reports, aspect):
    plain, job = ({name: looks[aspect] for name, looks in report["looks"].items()} for report in reports)
    assert {name: job[name] for name in plain} == plain


LOADS = """\
import pickle, sys
sys.modules["seamark"] = None
for name, ours, theirs in pickle.load(sys.stdin.buffer):
    # dill copies the code of some functions, and two copies are never equal.
    assert pickle.loads(ours) == pickle.loads(theirs) or ours == theirs, name
"""


def test_a_patched_function_pickles_as_in_plain_python_and_loads_without_seamark(reports):
    plain, job = (report["looks"] for report in reports)
    # Plain Python can't pickle the methods of torch's C++ classes either.
    pickles = [
        (name, job[name]["pickles"][library], data)
        for name, looks in plain.items()
        for library, data in looks["pickles"].items()
        if data
    ]
    assert {name for name, ours, theirs in pickles if ours != theirs} <= RENAMED | CLASS_METHODS
    pickles = [(name, ours, ours if name in CLASS_METHODS else theirs) for name, ours, theirs in pickles]
    subprocess.run([sys.executable, "-c", LOADS], input=pickle.dumps(pickles), check=True, timeout=280)


POOLS = """\
import multiprocessing, os, sys, torch
from os import rename as move
from torch.serialization import load

if __name__ == "__main__":
    weight = torch.nn.Parameter(torch.zeros(2))
    optimizer = torch.optim.SGD([weight], lr=1)
    for method in ("fork", "spawn"):
        with multiprocessing.get_context(method).Pool(1) as pool:
            for step in range(2):
                weight.grad = torch.ones(2)
                optimizer.step()
                pool.apply(torch.save, (weight.tolist(), "new"))
                pool.apply(move, ("new", f"{method}-{step}.pt"))
                assert pool.apply(load, (f"{method}-{step}.pt",)) == weight.tolist()
            pool.apply(os.remove, (f"{method}-0.pt",))
"""


def test_process_pools_run_patched_functions(tmp_path):
    (script := tmp_path / "train.py").write_text(POOLS)
    assert "auto-resume is attached" in run_as_job(tmp_path, script)
    assert {path.name for path in tmp_path.glob("*.pt")} == {"fork-1.pt", "spawn-1.pt"}


MAPS = """\
import sys, torch
from os import remove
from shutil import rmtree
from torch import load

def clean(paths):
    for path in paths:
        remove(path), rmtree(path)

def convert(row, opener=open):
    for path in row["paths"]:
        open(path), load(path), clean([path])
    return {"count": 0}

%s
with open(sys.argv[1], "w") as file:
    file.write(repr(key))
torch.optim.SGD([torch.ones(1)]).step()
"""
KEYS = {
    "dill": "import dill; key = sorted(dill.detect.globalvars(convert, recurse=True, builtin=True))",
    "datasets": "import datasets; rows = datasets.Dataset.from_dict({'paths': [[]]})\n"
    "key = rows.map(convert, fn_kwargs={'opener': torch.save})._fingerprint",
}


@pytest.mark.parametrize("library", KEYS)
def test_cache_keys_are_those_of_plain_python(tmp_path, library):
    pytest.importorskip(library)
    (script := tmp_path / "train.py").write_text(MAPS % KEYS[library])
    run_plainly(tmp_path, script, "plain.txt")
    run_as_job(tmp_path, script, "job.txt")
    assert (tmp_path / "job.txt").read_text() == (tmp_path / "plain.txt").read_text()
