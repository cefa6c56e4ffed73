"""The commands and the code of README.md do what it says."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.checkout import ROOT
from support.standalone import descendants_of, wait_for
from support.suite import Suite
from support.torch_versions import needs_fsdp2_on_cpus

README = (ROOT / "README.md").read_text()
TUTORIAL = (ROOT / "docs/start/tutorial.md").read_text()
RUN_BY_OTHERS = {
    "scripts/test.sh": ".ci/run",
    "scripts/first-gpu-run.sh": "tests/gpu/test_first_gpu_run.py",
    "accelerate launch": "tests/integration/auto_resume/test_launched_ranks.py",
}
"""These would run this test again, or take much longer."""
AROUND_THE_LOOP = """
import seamark, torch
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
data = torch.utils.data.TensorDataset(torch.ones(4, 1), torch.ones(4, 1))
sampler = torch.utils.data.DistributedSampler(data, 1, 0)
loader = torch.utils.data.DataLoader(data, sampler=sampler)
best, losses = 100, iter(range(10, 0, -1))
evaluate = lambda model: next(losses)
{}
print("best", best)
"""


def blocks(page: str, language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```", page, re.MULTILINE | re.DOTALL)


def commands() -> list[str]:
    """Those of the blocks, without their comments."""
    return [line.partition("#")[0].strip() for line in "".join(blocks(README, "bash")).splitlines()]


@pytest.fixture
def env(tmp_path: Path) -> Iterator[dict[str, str]]:
    suite = Suite(tmp_path, private=True, slots=8)
    yield suite.env | {"PATH": f"{Path(sys.executable).parent}:{suite.env['PATH']}"}
    suite.end()
    wait_for("the processes to end", lambda: not descendants_of(str(tmp_path)), 20.0)


def typed(lines: list[str], directory: Path, env: dict[str, str]) -> str:
    command = ["bash", "-exc", "\n".join(lines)]
    done = subprocess.run(command, cwd=directory, env=env, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


def test_the_commands_that_are_left_out_here_are_run_by_others() -> None:
    for command, runner in RUN_BY_OTHERS.items():
        assert command in README
        assert command.split()[0] in (ROOT / runner).read_text()


@pytest.mark.integration
@pytest.mark.timeout(900)
@needs_fsdp2_on_cpus
def test_a_new_clone_runs_the_quickstart_and_the_example(tmp_path: Path, env: dict[str, str]) -> None:
    clone, *others = (line for line in commands()[2:] if line not in RUN_BY_OTHERS)
    # With this environment, scripts/install.sh finds all installed and downloads nothing.
    output = typed([clone.replace("URL", str(ROOT)), f"ln -s {sys.prefix} .venv", *others], tmp_path, env)
    assert "equal: the kills have not changed the result" in output
    assert "auto-resume is attached to the loop at examples/train_fsdp.py" in output


@pytest.mark.integration
@pytest.mark.timeout(900)
def test_the_first_command_and_those_in_the_text_run_a_script_for_torchrun(tmp_path: Path, env: dict[str, str]) -> None:
    (script,) = blocks(TUTORIAL, "python")
    (tmp_path / "train.py").write_text(script.replace("time.sleep(0.3)", "time.sleep(0.02)"))
    first = commands()[1]
    assert "step 99 loss" in typed([first], tmp_path, env)

    in_text = [command for command in re.findall(r"`(seamark [^`]+)`", README) if not command.endswith(" --")]
    verify, up, status, why, usage = in_text
    assert "EQUAL bit by bit" in typed([verify], tmp_path, env)
    output = typed([up, first.replace(" --standalone", ""), status, why, usage, "seamark down"], tmp_path, env)
    assert "step 99 loss" in output


@pytest.mark.integration
def test_the_tracked_loop_runs(tmp_path: Path, env: dict[str, str]) -> None:
    (loop,) = blocks(README, "python")
    (tmp_path / "train.py").write_text(AROUND_THE_LOOP.format(loop))
    assert "best 1\n" in typed(["python train.py"], tmp_path, env)
    assert list((tmp_path / "ckpt").glob("*.done"))
