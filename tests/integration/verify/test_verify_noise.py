"""``seamark verify`` gives a script that is too noisy for a comparison of whole runs a verdict on each resume."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from support.verifying import verify

pytestmark = [pytest.mark.inprocess, pytest.mark.timeout(400)]

TRAINING = """
import os, sys, torch
torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
net = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.ReLU(), torch.nn.Linear(16, 1))

def shaken(gradient):
    unseeded = torch.Generator().manual_seed(int.from_bytes(os.urandom(7)))
    return gradient * (1 + 0.03 * torch.randn(gradient.shape, generator=unseeded))

for weight in net.parameters():
    weight.register_hook(shaken)
model = torch.nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.Adam(model.parameters(), 0.05)
if sys.argv[1] == "forgets":
    optimizer.register_load_state_dict_post_hook(lambda loaded: loaded.state.clear())
for inputs in torch.utils.data.DataLoader(torch.randn(400, 8), 4, shuffle=True):
    optimizer.zero_grad()
    (model(inputs) - inputs[:, :1]).square().mean().backward()
    optimizer.step()
"""


@pytest.mark.parametrize(
    ("kind", "verdict", "result"),
    [
        pytest.param(
            "right",
            r"checked \d repeated steps: same batches and RNG state",
            "NOT SHOWN: two runs without kills",
            marks=pytest.mark.long,
        ),
        ("forgets", "the resumed run differs .* another optimizer state", "DIFFERENT after 3 of 3 kills"),
    ],
)
def test_each_kill_of_a_noisy_script_has_a_verdict(tmp_path: Path, kind: str, verdict: str, result: str) -> None:
    (tmp_path / "train.py").write_text(TRAINING)
    code, output = verify(tmp_path, "--nproc-per-node", "2", "--steps", "24", "--auto-resume", "train.py", kind)
    print(output)
    assert len(re.findall(rf"killed in step \d+: {verdict}", output)) == 3, output
    assert (code, result in output) == (1, True), output
