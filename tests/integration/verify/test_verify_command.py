"""``seamark verify`` leaves the user's files alone, starts a script as Python does, and ends when it is told to."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest
import torch

from seamark._verifying.guard import has_landlock
from support.standalone import wait_for
from support.verifying import TRAININGS, verify, verifying

pytestmark = pytest.mark.inprocess

TRAINING = """
import os, sys, torch
{first}
model = torch.nn.Linear(2, 1)
model.load_state_dict({{"weight": torch.ones(1, 2), "bias": torch.zeros(1)}})
optimizer, start = torch.optim.Adam(model.parameters()), 0
if os.path.exists(path := sys.argv[1]):
    start, *states = torch.load(path)
    model.load_state_dict(states[0]), optimizer.load_state_dict(states[1])
os.makedirs(os.path.dirname(path) or ".", exist_ok=True)
for step in range(start, 12):
    model(inputs + step).square().sum().backward()
    optimizer.step(), optimizer.zero_grad()
    torch.save([step + 1, model.state_dict(), optimizer.state_dict()], path)
"""


def script(path: Path, first: str = "inputs = torch.ones(2)") -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(TRAINING.format(first=first))
    return path


def finished_training(path: Path) -> None:
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.Adam(model.parameters())
    model(torch.ones(2)).sum().backward()
    optimizer.step()
    path.parent.mkdir(parents=True, exist_ok=True)
    torch.save([12, model.state_dict(), optimizer.state_dict()], path)


def contents(directory: Path) -> dict[Path, bytes | None]:
    return {path: path.read_bytes() if path.is_file() else None for path in directory.rglob("*")}


@pytest.mark.timeout(400)
def test_data_is_read_and_checkpoints_are_neither_continued_nor_overwritten(tmp_path: Path) -> None:
    project = tmp_path / "project"
    reads = (
        "import helper; inputs = torch.load('../data/a.pt') + torch.load('out/b.pt'); open('log.txt', 'a').write('x')"
    )
    script(project / "train.py", reads)
    finished_training(project / "out/last.pt")
    (tmp_path / "data").mkdir()
    for path in (tmp_path / "data/a.pt", project / "out/b.pt"):
        torch.save(torch.ones(2), path)
    (project / "log.txt").write_text("mine")
    (project / "helper.py").touch()
    before = contents(tmp_path)

    code, output = verify(project, "train.py", "out/last.pt")
    assert (code, "If the script reads from log.txt, out, name these files with --input" in output) == (1, True), output
    code, output = verify(project, "--input", "out/b.pt", "train.py", "out/last.pt")
    assert (code, "EQUAL bit by bit, in all 12 steps" in output) == (0, True), output
    assert "the script uses out/last.pt for its outputs" in output
    assert contents(tmp_path) == before


@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.parametrize("training", ["with_live.py own_seed", "with_track.py plain"])
def test_the_saved_state_of_an_earlier_run_is_not_continued(tmp_path: Path, training: str) -> None:
    name, function = training.split()
    words = ("--nproc-per-node", "2", TRAININGS / name, function)
    (tmp_path / "ckpt").mkdir()
    assert verify(tmp_path, "--writable", "ckpt", *words)[0] == 1, "the run with kills finds a finished training"
    before = contents(tmp_path)
    code, output = verify(tmp_path, *words)
    assert (code, "the script uses ckpt for its outputs" in output, "in all 20 steps" in output) == (0, True, True), (
        output
    )
    assert tmp_path / "ckpt/step_00000020.pt" in before
    assert contents(tmp_path) == before


@pytest.mark.parametrize("exists", [pytest.param(True, marks=pytest.mark.long), False])
def test_an_absolute_path_is_refused(tmp_path: Path, exists: bool) -> None:
    path = tmp_path / "elsewhere/last.pt"
    finished_training(path if exists else path.with_name("other.pt"))
    train, before = script(tmp_path / "project/train.py"), contents(tmp_path)
    code, output = verify(train.parent, train, path)
    assert (code, f"the script {'continues from' if exists else 'writes to'} {path}" in output) == (78, True), output
    assert contents(tmp_path) == before


@pytest.mark.skipif(not has_landlock(), reason="the kernel has no Landlock")
def test_compiled_code_cannot_write_to_the_files_of_the_user(tmp_path: Path) -> None:
    script(tmp_path / "train.py", "import safetensors.torch as st; st.save_file({'a': torch.ones(1)}, 'out/model')")
    (tmp_path / "out").mkdir()
    (tmp_path / "out/model").write_text("mine")
    before = contents(tmp_path)
    code, output = verify(tmp_path, "train.py", "last.pt")
    assert (code, "--output PATH" in output) == (1, True), output
    assert contents(tmp_path) == before


@pytest.mark.long
def test_a_module_gets_its_variables_and_the_options_of_run(tmp_path: Path) -> None:
    first = """
assert (__name__, __spec__.name, torch.get_num_threads()) == ("__main__", "package.train", 2)
inputs = torch.ones(2) * int(os.environ["SIZE"]) * int(sys.argv[3])
open("../cache/entry", "w").close()
"""
    train = script(tmp_path / "project/package/train.py", first)
    looks = "import importlib.util, os; importlib.util.find_spec('torch'); os.environ['OMP_NUM_THREADS'] = '2'"
    train.write_text(looks + train.read_text())
    (tmp_path / "cache").mkdir()
    options = ("--env", "SIZE=3", "--restart_policy=any-failed", "--writable", "../cache", "-m")
    code, output = verify(tmp_path / "project", *options, "package.train", "last.pt", "--steps", "2")
    assert (code, "EQUAL bit by bit, in all 12 steps" in output) == (0, True), output
    assert (tmp_path / "cache/entry").exists()


@pytest.mark.parametrize(
    ("text", "options", "sentence"),
    [
        pytest.param(
            "import torch", (), "NOT SHOWN: the script has ended after 0 optimizer steps", marks=pytest.mark.long
        ),
        ("print(1)", (), "NOT SHOWN: the script has ended after 0 optimizer steps"),
        pytest.param(
            "print(1)",
            ("--auto-resume",),
            "NOT SHOWN: the script has ended after 0 optimizer steps",
            marks=pytest.mark.long,
        ),
        ("import signal; signal.pause()", ("--step-timeout", "1"), "no optimizer has made a step for 1 s"),
        ("raise ValueError('no such data set')", (), "ValueError: no such data set"),
    ],
)
def test_a_script_that_does_not_train_is_no_success(
    tmp_path: Path, text: str, options: tuple[str, ...], sentence: str
) -> None:
    (tmp_path / "train.py").write_text(text)
    code, output = verify(tmp_path, *options, "train.py")
    assert (code, sentence in output) == (1, True), output


@pytest.mark.parametrize(("number", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, 143)])
def test_a_signal_ends_the_command_and_its_job(tmp_path: Path, number: int, code: int) -> None:
    (tmp_path / "train.py").write_text("import signal; open('shared/begun', 'w').close(); signal.pause()")
    (tmp_path / "shared").mkdir()
    with verifying(tmp_path, "--writable", "shared", "train.py") as process:
        wait_for("the script", (tmp_path / "shared/begun").exists)
        process.send_signal(number)
        assert process.wait(60.0) == code


@pytest.mark.parametrize(
    ("words", "sentence"),
    [
        ((), "which SCRIPT?"),
        (("missing.py",), "missing.py: no such script"),
        (("--nnodes", "2", "-m", "train"), "verify runs on this host alone"),
        (("--steps", "3", "-m", "train"), "--steps"),
        (("--env", "SIZE", "-m", "train"), "write NAME=VALUE"),
    ],
)
def test_a_wrong_command_line_is_named(tmp_path: Path, words: tuple[str, ...], sentence: str) -> None:
    code, output = verify(tmp_path, *words)
    assert (code, sentence in output) == (64, True), output
