"""A restart runs the user's files as they were when the job began, and does not write into its own outputs."""

from __future__ import annotations

import os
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
    (here / f"sign_{dist.get_rank()}").write_text(str(model.SIGN))

train()
"""
EDITED = """
import inspect, json, multiprocessing, os, pathlib, sys
import model, untouched

here = pathlib.Path(__file__).parent
attempt = os.environ["SEAMARK_GENERATION"]
SIGN = 1

def report(name):
    import unused
    (here / name).write_text(f"{SIGN} {model.SIGN} {untouched.SIGN} {unused.SIGN}")

if __name__ == "__main__":
    (here / "generated.py").write_text(f"ATTEMPT = {attempt}" + "#" * int(attempt))
    sys.path_importer_cache.clear()
    import generated
    assert generated.ATTEMPT == int(attempt)
    with open(here / "settings.json") as file:
        settings = json.load(file)
    if attempt == "0":
        edits = "sed -i 's/^SIGN = 1/SIGN = -1/' train.py model.py unused.py; rm untouched.py; echo {} >settings.json"
        os.system(f"cd {here}; {edits}")
        raise SystemExit(1)
    assert (model.__file__, file.name) == (str(here / "model.py"), str(here / "settings.json"))
    assert inspect.getsource(model) == "SIGN = 1\\n"
    assert bool(settings) == ("SEAMARK_AUTO_RESUME" in os.environ)
    for method in ("spawn", "forkserver"):
        child = multiprocessing.get_context(method).Process(target=report, args=(method,))
        child.start()
        child.join()
    report("script")
"""
ON_A_NEW_HOST = """
import os, pathlib, torch, torch.distributed as dist

here = pathlib.Path(__file__).parent
rank, attempt = int(os.environ["RANK"]), int(os.environ["TORCHELASTIC_RESTART_COUNT"])
if (rank, attempt) == (1, 1):
    # A host that has just joined has no copies.
    del os.environ["SEAMARK_EDITED_SOURCES"]
    os.environ["SEAMARK_KEPT_SOURCES"] = str(here / "new host")
import model

dist.init_process_group("gloo")
layer = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(layer.weight)
optimizer = torch.optim.SGD(layer.parameters(), 1.0)
for step in range(8):
    optimizer.zero_grad()
    (-model.SIGN * layer.weight).sum().backward()
    optimizer.step()
    dist.barrier()
    if (rank, attempt, step) == (1, 0, 4):
        os.system(f"echo 'SIGN = -1000' >{here}/model.py")
        os.kill(os.getpid(), 9)
(here / f"sign_{rank}").write_text(str(round(layer.weight.item() / 8)))
"""
PLAIN_TRAINING = """
import os, sys, torch

weight = torch.zeros(1, requires_grad=True)
first = torch.load("step.pt") if "resumes" in sys.argv and os.path.exists("step.pt") else 0
with open("steps.log", "a" if first else "w", buffering=1) as log:
    for step in range(first, 4):
        weight.sum().backward()
        print(step, file=log)
        torch.save(step + 1, "step.pt")
        if (step, os.environ["TORCHELASTIC_RESTART_COUNT"]) == (2, "0"):
            os.kill(os.getpid(), 9)
"""


@pytest.fixture
def script(tmp_path: Path) -> Path:
    for name in ("model.py", "untouched.py", "unused.py"):
        (tmp_path / name).write_text("SIGN = 1\n")
    (tmp_path / "train.py").write_text(WRAPPED)
    return tmp_path / "train.py"


def signs(tmp_path: Path) -> list[str]:
    return [(tmp_path / f"sign_{rank}").read_text() for rank in range(2)]


def test_a_replacement_runs_the_module_of_the_other_ranks(script: Path, tmp_path: Path) -> None:
    with standalone(tmp_path / "r", "--nproc-per-node", "2", *TORCH, script=script) as run:
        assert run.finish() == 0, run.text() + run.logs()
        assert "different code" not in run.text()
    assert signs(tmp_path) == ["1", "1"]


@pytest.mark.parametrize(
    ("options", "program", "arguments"),
    [((), "train.py", ()), (("-m",), "train", ()), (("--auto-resume",), sys.executable, ("train.py",))],
    ids=["script", "module", "command"],
)
def test_a_restart_and_its_children_run_the_first_code(
    options: tuple[str, ...], program: str, arguments: tuple[str, ...], script: Path, tmp_path: Path
) -> None:
    script.write_text(EDITED)
    (tmp_path / "settings.json").write_text('{"rate": 1}')
    options = ("--preload", "none", *options, *["--"] * bool(arguments))
    in_its_directory = ("env", "-C", str(tmp_path))
    with standalone(
        tmp_path / "r", *options, script=Path(program), arguments=arguments, prefix=in_its_directory
    ) as run:
        assert run.finish() == 0, run.text() + run.logs()
        assert "model.py was edited while the job ran" in run.logs()
    assert {(tmp_path / name).read_text() for name in ("script", "spawn", "forkserver")} == {"1 1 1 1"}
    later = subprocess.run([sys.executable, "-c", "import model; assert model.SIGN == -1"], cwd=tmp_path, check=False)
    assert later.returncode == 0


def test_a_new_host_gets_the_first_code_from_the_others(script: Path, tmp_path: Path) -> None:
    script.write_text(ON_A_NEW_HOST)
    options = ("--nproc-per-node", "2", "--auto-resume")
    with standalone(tmp_path / "r", *options, script=script, prefix=("env", "-C", str(tmp_path))) as run:
        assert run.finish() == 0, run.text() + run.logs()
        assert "a new host has read model.py after an edit" in run.text()
    assert [path.read_text() for path in (tmp_path / "new host").rglob("model.py")] == ["SIGN = 1\n"]
    assert signs(tmp_path) == ["1", "1"]


@pytest.mark.parametrize(
    ("options", "arguments", "steps"),
    [
        ((), (), 3),
        pytest.param((), ("resumes",), 4, marks=pytest.mark.long),
        pytest.param(("--max-restarts", "1"), (), 4, marks=pytest.mark.long),
    ],
)
def test_a_plain_training_is_restarted_if_it_resumes_or_the_user_asks_for_it(
    options: tuple[str, ...], arguments: tuple[str, ...], steps: int, script: Path, tmp_path: Path
) -> None:
    script.write_text(PLAIN_TRAINING)
    in_its_directory = ("env", "-C", str(tmp_path))
    with standalone(
        tmp_path / "r", *TORCH, *options, script=script, arguments=arguments, prefix=in_its_directory
    ) as run:
        assert run.finish() == (0 if steps == 4 else 3), run.text() + run.logs()
        assert ("the job is not restarted" in run.text()) == (steps < 4)
    assert (tmp_path / "steps.log").read_text().split() == [*map(str, range(steps))]


@pytest.mark.long
def test_without_daemons_the_new_process_runs_the_first_module(script: Path, tmp_path: Path) -> None:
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
    assert not any("different code" in text for text in said), said
    assert signs(tmp_path) == ["1", "1"]
