"""A process whose model and variables are on two GPUs gets each tensor back on its own."""

import pytest

from support.unchanged_scripts import check_same_training, train_plainly, train_with_faults

SCRIPT = """
import torch
torch.manual_seed(0)
first, second = torch.nn.Linear(4, 4).cuda(1), torch.nn.Linear(4, 4).cuda(0)
optimizer = torch.optim.RMSprop([*first.parameters(), *second.parameters()])
mean, carried = 0.0, 0.0
for epoch in range(3):
    for step in range(4):
        hidden = first(torch.randn(2, 4, device="cuda:1") + carried)
        output = second(torch.nn.functional.dropout(hidden.cuda(0))) - mean
        output.square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        mean, carried = output.detach().mean(0), hidden.detach()
"""


@pytest.mark.gpus(2)
@pytest.mark.timeout(400)
def test_a_kill_changes_no_step(home, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,1")
    (script := home / "train.py").write_text(SCRIPT)
    terminal = train_with_faults(home, "backward:6", [script], ranks=1)
    assert (terminal.count("note:"), terminal.count("Not restored")) == (1, 0), terminal
    assert check_same_training(home / "out", train_plainly(home / "plain", [script], ranks=1), ranks=1)[0] < 6
