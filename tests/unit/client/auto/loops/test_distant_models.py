"""A loop's models are protected beyond the limits of the variable walk, or the resume falls back."""

import pytest

from seamark._base.ladder import FALLS_BACK, Rung
from support.trials import KILLED, notes, read, write

CLIENTS = """\
class Client:
    def __init__(self):
        self.net = torch.nn.Linear(1, 1)
        self.optimizer = torch.optim.SGD(self.net.parameters(), 0.1, momentum=0.9)
    def learn(self):
        self.net(torch.ones(1)).square().backward()
        self.optimizer.step()
        return self.net.bias.item()
torch.manual_seed(0)
"""


def test_models_in_a_long_list_resume_with_the_plain_result(trial, tmp_path, script):
    write(script, f"{CLIENTS}clients = [Client() for _ in range(300)]", step="total += clients[290 + step].learn()")
    assert trial(plain := tmp_path / "plain", script, resumes=False) == 0, read(plain)
    out = tmp_path / "out"
    assert [trial(out, script, kill_at=30), trial(out, script)] == [KILLED, 0], read(out)
    assert (read(out, "result"), notes(out)) == (read(plain, "result"), [])
    assert read(out, "moments").count("u") < 30


@pytest.mark.parametrize(
    ("holder", "is_replayed"), [("[Client()]", False), ("ctypes.py_object(Client())", True)], ids=["list", "hidden"]
)
def test_an_optimizer_that_is_not_found_resumes_with_the_plain_result(trial, tmp_path, script, holder, is_replayed):
    set_up = f"import ctypes\n{CLIENTS}rows = [[] for _ in range(5_000)]\nrows[-1] = {holder}"
    write(script, set_up, step=f"total += rows[-1]{'.value' if is_replayed else '[0]'}.learn()")
    assert trial(plain := tmp_path / "plain", script, resumes=False) == 0, read(plain)
    out = tmp_path / "out"
    assert [trial(out, script, kill_at=30), trial(out, script)] == [KILLED, 0], read(out)
    assert read(out, "result") == read(plain, "result")
    assert (FALLS_BACK[Rung.REPLAY] in read(out)) == is_replayed, read(out)
