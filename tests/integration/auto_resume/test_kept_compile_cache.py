"""With ``--keep-compile-cache``, what a run has compiled follows it from one machine to the next."""

import os
import re
import shutil
import subprocess
import sys

import pytest

from support.checkout import PROGRAMS
from support.spot_machines import Machine, result_in, saved_steps

SCRIPT = PROGRAMS / "unchanged/with_compiled_model.py"
KEEP = "--keep-compile-cache"


def machine_of(saves, cache, *options, every="never"):
    variables = {"PET_STANDALONE": "1", "CACHE": cache}
    return Machine(str(saves), *options, script=[SCRIPT], every=every, pod=variables)


def graphs_in(machine):
    return set(map(int, re.findall(r"GRAPHS (\d+)", machine.text)))


@pytest.mark.timeout(900)
def test_a_new_machine_compiles_nothing_and_a_damaged_cache_only_costs_time(tmp_path, monkeypatch):
    # Each machine would spend most of its time on these headers.
    monkeypatch.setenv("TORCHINDUCTOR_CPP_CACHE_PRECOMPILE_HEADERS", "0")
    saves = tmp_path / "saves"
    with machine_of(saves, "cache", KEEP, "--copy-outputs", every="1") as machine:
        machine.wait(lambda: machine.steps() and saved_steps(str(saves)), 400)
        assert max(graphs_in(machine)) > 0
        shutil.copytree(machine.home / "cache", tmp_path / "first")
    assert not list(saves.glob("*/outputs/host-0/data/*")), "the cache has travelled as an output"
    (pack,) = saves.glob("*/outputs/compiled/*/host-0/*.zip")
    pack.write_bytes(pack.read_bytes()[:-100])

    with machine_of(saves, "cache", KEEP) as machine:
        machine.wait(machine.steps, 400)
        machine.train(2)
        machine.preempt()
        assert max(graphs_in(machine)) > 0
        assert "the stored compile cache is damaged" in machine.text

    with machine_of(saves, "elsewhere/{rank}", KEEP) as machine:
        result = machine.finish()
        assert (machine.steps()[0] > 1, graphs_in(machine)) == (True, {0})
    assert not list(saves.glob("*/outputs/compiled"))

    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
    command += [f"--log-dir={tmp_path}/logs", "--nproc-per-node=2", SCRIPT]
    variables = os.environ | {"CACHE": "first", "NODE_HOLD": "", "TMPDIR": str(tmp_path)}
    plain = subprocess.run(command, cwd=tmp_path, env=variables, check=True, capture_output=True, text=True)
    assert result == result_in(plain.stdout)
