"""The programs in ``tests/released/VERSION/demo`` finish the runs that their release has left beside them.

The expected sums are those of runs without a stop.
"""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
import torch

from support.released import RELEASED
from support.standalone import standalone
from support.stored_trainings import check_stored_outputs
from support.torch_versions import needs_fsdp2_on_cpus

pytestmark = pytest.mark.integration


def dropped_elements() -> list[int]:
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        return torch.nn.functional.dropout(torch.ones(64), 0.1).eq(0).nonzero().flatten().tolist()


needs_same_dropout = pytest.mark.skipif(
    dropped_elements() != [0, 3, 35, 48, 53, 63],
    reason="this processor draws other masks for dropout than the one that has stored the runs",
)


def output_of(home: Path, version: str, command: str, name: str = "job") -> str:
    """Runs ``seamark run --standalone COMMAND`` in a copy of a release's demo, and returns what the ranks print."""
    shutil.copytree(RELEASED / version / "demo", home, dirs_exist_ok=True)
    words = command.split()
    at = next(index for index, word in enumerate(words) if word.endswith(".py"))
    program = {"script": Path(words[at]), "arguments": tuple(words[at + 1 :])}
    with standalone(home, *words[:at], name=name, prefix=("env", "--chdir", str(home)), **program) as run:
        assert run.finish() == 0, run.text() + run.logs()
    return run.logs()


@needs_same_dropout
@pytest.mark.parametrize("kind", ["ddp", pytest.param("fsdp", marks=[needs_fsdp2_on_cpus, pytest.mark.long])])
def test_a_live_state_of_0_2_0_resumes(tmp_path: Path, kind: str) -> None:
    output = output_of(tmp_path, "0.2.0", f"--nproc-per-node 2 train.py {kind} live-{kind} 20")
    assert "from step 10: sum 0.2733" in output


def test_an_inference_of_0_2_0_keeps_its_results(tmp_path: Path) -> None:
    output = output_of(tmp_path, "0.2.0", "--independent --nproc-per-node 1 --books books infer.py results", "infer")
    _, _, rest = output.partition("40 results, ")
    assert int(rest.split()[0]) >= 12, output


@needs_same_dropout
@pytest.mark.parametrize(
    ("command", "result"),
    [
        ("train.py ddp", "9 steps here, sum 0.2978"),
        pytest.param("train.py fsdp", "9 steps here, sum 0.2978", marks=[needs_fsdp2_on_cpus, pytest.mark.long]),
        ("--auto-resume train.py own", "10 steps here, sum 4.6224"),
        ("--auto-resume train.py trainer", "9 steps here, sum 1.7167"),
        ("--auto-resume train.py lightning", "9 steps here, sum 4.3844"),
    ],
)
def test_a_training_of_0_7_0_resumes(tmp_path: Path, command: str, result: str) -> None:
    assert f"RESULT {result}" in output_of(tmp_path, "0.7.0", f"--nproc-per-node 2 {command}")


def test_a_bucket_of_0_6_0_gives_back_the_log_and_the_files_of_its_run(tmp_path: Path) -> None:
    check_stored_outputs(tmp_path, "0.6.0")
