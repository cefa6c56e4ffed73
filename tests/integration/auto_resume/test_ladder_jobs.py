"""One of two ranks has state that no snapshot holds, and the job falls back to a replay."""

import ctypes

import pytest
import torch

from support.standalone import standalone

SCRIPT = """\
import ctypes, os, sys, torch, seamark
import torch.distributed as dist

home = os.path.dirname(__file__)
libc = ctypes.CDLL(None)
libc.srand48(1)

def train():
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    torch.manual_seed(0)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    steps = seamark.track(None, model=model, optimizer=optimizer).steps(30) if "wrapped" in sys.argv else range(30)
    for step in steps:
        scale = libc.lrand48() / 2**30 if rank else 1
        optimizer.zero_grad()
        (scale * model(torch.randn(4, 4)).square().mean()).backward()
        optimizer.step()
        if rank and step == 15 and os.system(f"mkdir {home}/killed 2>/dev/null") == 0:
            os.kill(os.getpid(), 9)
    if not rank:
        torch.save(model.module.weight.data, f"{home}/weight")
    dist.destroy_process_group()

(seamark.Wrapper()(train) if "wrapped" in sys.argv else train)()
"""


def undisturbed_weight():
    libc = ctypes.CDLL(None)
    libc.srand48(1)
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    for _ in range(30):
        optimizer.zero_grad()
        ((1 + libc.lrand48() / 2**30) / 2 * model(torch.randn(4, 4)).square().mean()).backward()
        optimizer.step()
    return model.weight.data


@pytest.mark.parametrize(
    ("kind", "options"), [("unchanged", ["--auto-resume"]), pytest.param("wrapped", [], marks=pytest.mark.long)]
)
def test_a_fall_needs_none_of_the_restarts_and_is_told_once(tmp_path, kind, options):
    (script := tmp_path / "train.py").write_text(SCRIPT)
    options = [*options, "--nproc-per-node", "2", "--max-restarts", "1"]
    with standalone(tmp_path, *options, script=script, arguments=(kind,)) as run:
        assert run.finish(300) == 0, run.text() + run.logs()
        terminal = " ".join(run.text().split())
    assert terminal.count("the run falls back to a replay from step 0, because") == 1, terminal
    assert "warning" not in terminal
    assert [check["verdict"]["rung"] for check in run.why()["checks"]] == ["replay"]
    torch.testing.assert_close(torch.load(tmp_path / "weight"), undisturbed_weight())


@pytest.mark.long
@pytest.mark.parametrize(
    ("scale", "rungs"),
    [
        ("1 + libc.lrand48() / 2**42", ["same", "replay"]),
        ("1 / ((libc.lrand48() == 89400484) == (step == 0))", ["lower", "replay"]),
    ],
    ids=["a slight difference", "an exception"],
)
def test_one_rank_shows_in_a_second_resume_that_the_first_was_wrong(tmp_path, scale, rungs):
    (script := tmp_path / "train.py").write_text(SCRIPT.replace("libc.lrand48() / 2**30", scale))
    with standalone(tmp_path, "--auto-resume", "--nproc-per-node", "2", script=script) as run:
        assert run.finish(300) == 0, run.text() + run.logs()
        terminal = run.text()
    verdicts = [check["verdict"] for check in run.why()["checks"]]
    assert [verdict["rung"] for verdict in verdicts if verdict.get("rung")] == rungs, terminal
