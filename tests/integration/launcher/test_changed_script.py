"""A job names the user's files that have changed since it began, and no others."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from support.standalone import TORCH, standalone
from support.suite import free_ports

pytestmark = pytest.mark.integration

WRAPPED = """
import os, pathlib, sys
if "monitor" in sys.argv:
    from seamark.autorestart import fork_and_monitor
    fork_and_monitor(restart_delay=0.0)
import seamark, torch.distributed as dist
import model, untouched

here = pathlib.Path(__file__).parent

@seamark.Wrapper()
def train(call: seamark.CallWrapper):
    dist.init_process_group("gloo")
    (here / f"generated_{dist.get_rank()}.py").write_text(f"RANK = {dist.get_rank()}")
    sys.path_importer_cache.clear()
    __import__(f"generated_{dist.get_rank()}")
    call.ping()
    dist.barrier()
    if (dist.get_rank(), call.iteration) == (1, 0):
        for name in ("model.py", "unused.py"):
            (here / name).write_text("SIGN = -1000")
        (here / "untouched.py").write_text("\\ufeffSIGN = 1\\r\\n", "utf-8")
        os.kill(os.getpid(), 9)
    dist.barrier()

train()
"""
EDITED_BEFORE_AND_AFTER_ITS_IMPORT = """
import os, pathlib
model = pathlib.Path(__file__).with_name("model.py")
if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    model.write_text("SIGN = 22")
    __import__("model")
    model.write_text("SIGN = 333")
    raise SystemExit(1)
__import__("model")
"""
IMPORTED_BY_A_SPAWNED_CHILD = """
import importlib, multiprocessing, os, pathlib, seamark

def load():
    importlib.import_module("model")

if __name__ == "__main__":
    child = multiprocessing.get_context("spawn").Process(target=load)
    child.start()
    child.join()
    if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
        pathlib.Path(__file__).with_name("model.py").write_text("SIGN = 22")
        raise SystemExit(1)
"""
UNWRAPPED = """
import os, pathlib
if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    with open(__file__, "a") as file:
        file.write("# edited")
    raise SystemExit(1)
"""


@pytest.fixture
def script(tmp_path: Path) -> Path:
    for name in ("model.py", "untouched.py", "unused.py"):
        (tmp_path / name).write_text("SIGN = 1\n")
    (tmp_path / "train.py").write_text(WRAPPED)
    return tmp_path / "train.py"


def test_a_replacement_names_the_module_that_has_changed(script: Path, tmp_path: Path) -> None:
    with standalone(tmp_path / "r", "--nproc-per-node", "2", "--verbose", *TORCH, script=script) as run:
        assert run.finish() == 0, run.text() + run.logs()
        (note,) = (line for line in run.text().splitlines() if "different code" in line)
        assert note.startswith("note: changed since the job began: model.py. ")
        assert run.text().index(note) < run.text().index("iteration 1")


@pytest.mark.parametrize("as_module", [False, True])
def test_a_script_without_the_wrapper_is_named_too(as_module: bool, script: Path, tmp_path: Path) -> None:
    script.write_text(UNWRAPPED)
    options = ("--preload", "none", "--restart-policy", "any-failed", *["-m"] * as_module)
    in_its_directory = ("env", "-C", str(tmp_path))
    with standalone(
        tmp_path / "r", *options, script=Path("train") if as_module else script, prefix=in_its_directory
    ) as run:
        assert run.finish() == 0, run.text() + run.logs()
        assert "note: changed since the job began: train.py. " in run.text()


@pytest.mark.parametrize(
    "source", [EDITED_BEFORE_AND_AFTER_ITS_IMPORT, IMPORTED_BY_A_SPAWNED_CHILD], ids=["edited twice", "in a child"]
)
def test_a_module_that_is_imported_late_is_named_too(source: str, script: Path, tmp_path: Path) -> None:
    script.write_text(source)
    with standalone(tmp_path / "r", "--preload", "none", "--restart-policy", "any-failed", script=script) as run:
        assert run.finish() == 0, run.text() + run.logs()
        assert re.search(r"note: changed since the job began: \S*model.py\. ", run.text())


def test_without_daemons_the_new_process_names_the_module(script: Path, tmp_path: Path) -> None:
    env = os.environ | {"WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_ports(5)[0])}
    env["XDG_RUNTIME_DIR"] = str(tmp_path / "run")
    command = [sys.executable, str(script), "monitor"]
    ranks = [subprocess.Popen(command, env=env | {"RANK": rank}, stderr=subprocess.PIPE, text=True) for rank in "01"]
    try:
        said = [rank.communicate(timeout=120.0)[1] for rank in ranks]
    finally:
        for rank in ranks:
            rank.kill()
    assert [rank.returncode for rank in ranks] == [0, 0], said
    assert [text.count("different code") for text in said] == [0, 1], said
    assert "changed since the job began, or differ between hosts: model.py. " in said[1]
