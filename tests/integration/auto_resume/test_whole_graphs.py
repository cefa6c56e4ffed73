"""A script whose optimizer's step is compiled without graph breaks runs, and resumes, as under plain Python."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from support.proofs import size
from support.standalone import standalone

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600)]

SCRIPT = """
import os, signal, sys, time
import torch

class Momentum(torch.optim.Optimizer):
    def __init__(self, weights):
        super().__init__(weights, {})
        for weight in self.param_groups[0]["params"]:
            self.state[weight]["velocity"] = torch.zeros_like(weight)

    @torch.no_grad()
    def step(self):
        for weight in self.param_groups[0]["params"]:
            if weight.grad is not None:
                weight.sub_(self.state[weight]["velocity"].mul_(0.9).add_(weight.grad), alpha=0.01)

torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Tanh(), torch.nn.Linear(8, 1))
optimizer = Momentum(model.parameters())

def passes(batch):
    for weight in model.parameters():
        weight.grad = None
    model(batch).square().mean().backward()

def clip_and_step():
    torch.nn.utils.clip_grad_norm_(model.parameters(), 0.1)
    optimizer.step()

def whole_step(batch):
    passes(batch)
    optimizer.step()

whole = torch.compile(backend="aot_eager", fullgraph=True)
if sys.argv[1] == "method":
    update = whole(optimizer.step)
elif sys.argv[1] == "function":
    update = whole(clip_and_step)
else:
    torch._dynamo.config.trace_autograd_ops = True
    whole_step = whole(whole_step)

for step in range(40):
    print("step", step, flush=True)
    if sys.argv[1] == "backward":
        whole_step(torch.randn(8, 4))
    else:
        passes(torch.randn(8, 4))
        update()
    time.sleep(0.05)
    if step == 30 and os.environ.get("TORCHELASTIC_RESTART_COUNT") == "0":
        os.kill(os.getpid(), signal.SIGKILL)
print("weights", [weight.tolist() for weight in model.parameters()])
"""


@pytest.mark.proof
@pytest.mark.parametrize("compiled", size(["function"], ["method", "function", "backward"]))
def test_a_step_without_graph_breaks_resumes_like_plain_python(tmp_path: Path, compiled: str) -> None:
    script = tmp_path / "script.py"
    script.write_text(SCRIPT)
    plain = subprocess.run([sys.executable, script, compiled], capture_output=True, text=True, check=False)
    assert plain.returncode == 0, plain.stderr
    with standalone(tmp_path, "--auto-resume", script=script, arguments=(compiled,), quiet=False) as run:
        assert run.finish(300.0) == 0, run.text()
        assert plain.stdout.splitlines()[-1] in run.text()
        assert len(run.incidents()) == 1, run.text()
        assert len(re.findall(r"\bstep 0$", run.text(), re.MULTILINE)) == 1, run.text()
        # A loss that stays inside of the graph can't be compared.
        assert ("no loss to compare" if compiled == "backward" else "identical") in run.text()
