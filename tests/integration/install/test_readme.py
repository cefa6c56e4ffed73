"""The commands and the code of README.md, and of the page about ``track``, do what these say."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.checkout import ROOT
from support.loopback_hosts import two_hosts
from support.standalone import descendants_of, wait_for
from support.suite import Suite
from support.torch_versions import needs_fsdp2_on_cpus

README = (ROOT / "README.md").read_text()
TUTORIAL = (ROOT / "docs/start/tutorial.md").read_text()
AROUND_THE_FUNCTION = """
import os, signal, seamark, torch, torch.distributed as dist

def train_step(step):
    dist.all_reduce(torch.ones(1))
    if dist.get_rank() == 0:
        print("step", step, "in", os.getpid(), flush=True)
    elif step == 40 and not os.path.exists("killed"):
        open("killed", "w").close()
        os.kill(os.getpid(), signal.SIGKILL)

{}
"""
AROUND_THE_SHARDS = """
import os, signal, seamark

def infer(indices):
    if 350 in indices and not os.path.exists("killed"):
        open("killed", "w").close()
        os.kill(os.getpid(), signal.SIGKILL)
    with open("results", "a") as results:
        results.write("".join(f"{{index}}\\n" for index in indices))

{}
"""
AROUND_THE_LOOP = """
import seamark, torch
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
schedule = torch.optim.lr_scheduler.ConstantLR(optimizer)
data = torch.utils.data.TensorDataset(torch.ones(4, 1), torch.ones(4, 1))
sampler = torch.utils.data.DistributedSampler(data, 1, 0)
loader = torch.utils.data.DataLoader(data, sampler=sampler)
{}
print("last step", step, "in epoch", sampler.epoch)
"""


def blocks(page: str, language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```", page, re.MULTILINE | re.DOTALL)


INSTALL, CHECKOUT, CLUSTER, WRAPPED, SHARDED = (block.splitlines() for block in blocks(README, "bash"))
FUNCTION, SHARDS = blocks(README, "python")
(SCRIPT,) = blocks(TUTORIAL.replace("time.sleep(0.3)", "time.sleep(0.02)"), "python")
pytestmark = [pytest.mark.integration, pytest.mark.timeout(900)]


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


@pytest.mark.long
@needs_fsdp2_on_cpus
def test_a_new_clone_runs_the_quickstart(tmp_path: Path, env: dict[str, str]) -> None:
    clone, quickstart, test = CHECKOUT
    # With this environment, scripts/install.sh finds all installed and downloads nothing.
    output = typed([clone.replace("URL", str(ROOT)), f"ln -s {sys.prefix} .venv", quickstart], tmp_path, env)
    assert "equal: the kills have not changed the result" in output
    assert test.split()[0] in (ROOT / ".ci/run").read_text().splitlines()


@pytest.mark.long
def test_the_first_command_runs_a_script_for_torchrun_alone_and_on_a_host(tmp_path: Path, env: dict[str, str]) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    _, run = INSTALL
    assert "step 99 loss" in typed([run], tmp_path, env)
    on_the_host = ["seamark up", run.replace(" --standalone", ""), "seamark down"]
    assert "step 99 loss" in typed(on_the_host, tmp_path, env)


def test_the_cluster_trains_on_both_hosts(tmp_path_factory: pytest.TempPathFactory) -> None:
    home = tmp_path_factory.mktemp("h")
    with two_hosts(home) as (head, other, env):
        # Never a unit on the machine of the tests.
        lines = "\n".join(CLUSTER).replace("cluster-up.sh", "cluster-up.sh --no-boot")
        lines = lines.replace("gpu-01", head).replace("gpu-02", other)
        # The reader waits for the job before the cluster goes down.
        lines = re.sub(r"(seamark run --detach .*py)", r'seamark run --attach "$(\1)"', lines)
        (home / "hosts" / head).mkdir()
        (home / "hosts" / head / "train.py").write_text(SCRIPT)
        (home / "hosts" / head / "scripts").symlink_to(ROOT / "scripts")
        output = typed([shlex.join(["ssh", head, f"set -e\n{lines}"])], home, env)
    assert "step 99 loss" in output
    assert "all 4 ranks completed" in output


def test_the_wrapped_function_continues_in_the_same_process(tmp_path: Path, env: dict[str, str]) -> None:
    (tmp_path / "wrapped.py").write_text(AROUND_THE_FUNCTION.format(FUNCTION))
    output = typed(WRAPPED, tmp_path, env)
    steps, pids = zip(*re.findall(r"^step (\d+) in (\d+)$", output, re.MULTILINE), strict=True)
    assert "1 restart" in output
    assert len(set(pids)) == 1
    assert set(map(int, steps)) == set(range(100))
    assert len(steps) <= 101


def test_the_shard_of_a_killed_rank_is_retried(tmp_path: Path, env: dict[str, str]) -> None:
    (tmp_path / "infer.py").write_text(AROUND_THE_SHARDS.format(SHARDS))
    typed(SHARDED, tmp_path, env)
    assert (tmp_path / "killed").exists()
    assert sorted(map(int, (tmp_path / "results").read_text().split())) == list(range(1_000))


def test_the_tracked_loop_runs(tmp_path: Path, env: dict[str, str]) -> None:
    (loop,) = blocks((ROOT / "docs/train/track.md").read_text(), "python")
    (tmp_path / "train.py").write_text(AROUND_THE_LOOP.format(loop))
    assert "last step 9999 in epoch 2499\n" in typed(["python train.py"], tmp_path, env)
    assert list((tmp_path / "ckpt").glob("*.done"))
