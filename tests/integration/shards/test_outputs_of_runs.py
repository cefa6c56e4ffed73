"""Results are not taken for those of another run in the same directory: no lease has the id of another."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import seamark
from seamark._shards.result_files import records
from support.checkout import ROOT
from support.standalone import TORCH, Standalone, standalone, wait_for

pytestmark = pytest.mark.integration

EXAMPLE = ROOT / "examples" / "infer_shards.py"


def infer(home: Path, name: str, inputs: Path) -> set[str]:
    """The files that a run of this name has found out about."""
    out = home / "results"
    arguments = ("--inputs", str(inputs), "--out", str(out), "--shard-size", "2", "--batch-size", "1")
    options = ("--independent", *TORCH)
    with standalone(home, *options, name=name, script=EXAMPLE, arguments=arguments) as run:
        assert run.finish() == 0, run.text() + run.logs()
    return set(json.loads((out / "all.json").read_text()))


def test_another_name_and_a_lost_state_have_other_leases(tmp_path: Path) -> None:
    for number, name in enumerate(("one", "two", "one")):
        inputs = tmp_path / str(number)
        inputs.mkdir()
        for letter in "abcd":
            (inputs / f"{letter}{number}.py").write_text(f"{letter} = {number}\n")
        assert infer(tmp_path, name, inputs) == {f"{letter}{number}.py" for letter in "abcd"}
        shutil.rmtree(tmp_path / "state")
    leases = [record.lease_id for record, _ in records(tmp_path / "results") if record.begin == 0]
    assert len(leases) == len(set(leases)) == 6, "two shards of each run"


def test_a_run_that_was_killed_with_all_processes_goes_on_with_its_results(tmp_path: Path) -> None:
    out, command = tmp_path / "results", ("--independent", "--preload", "none")
    given = {"script": EXAMPLE, "arguments": ("--out", str(out), "--limit", "80", "--pause", "0.1")}
    for more in (5, 10):
        run = Standalone(tmp_path, *command, **given)
        wait_for("results", lambda more=more: out.is_dir() and len(list(records(out))) >= more)
        run.process.kill()
        run.close()
        with pytest.raises(seamark.ResultsError, match="is not complete"):
            seamark.results(out)
    with standalone(tmp_path, *command, **given) as run:
        assert run.finish() == 0, run.text() + run.logs()
    results = seamark.results(out)
    assert (len(results), results.skipped) == (80, [])
    assert len({record.lease_id for record, _ in records(out)}) < 2 * 10, "ten shards, and not all of them twice"


def test_the_commands_that_the_guide_prints(tmp_path: Path) -> None:
    section = (ROOT / "docs/data/shards.md").read_text().partition("## Run an example\n")[2].partition("\n## ")[0]
    (block,) = re.findall(r"```bash\n(.*?)```", section, re.DOTALL)
    here = block.replace("/tmp/out", str(tmp_path / "out"))
    commands = here.replace("seamark ", f"{sys.executable} -m seamarkd.cli ")
    env = {**os.environ, "XDG_RUNTIME_DIR": str(tmp_path / "run"), "XDG_STATE_HOME": str(tmp_path / "state")}
    done = subprocess.run(["bash", "-ec", commands], cwd=ROOT, env=env, capture_output=True, text=True, timeout=180)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "all 25 shards done" in done.stdout + done.stderr
    assert '"job": "infer"' in done.stdout
