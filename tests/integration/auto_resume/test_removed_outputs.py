"""Another program removes the run's files in the setup code."""

import pytest

from seamark._auto.run.held_files import MOST_FILES
from support.proofs import cases
from support.standalone import standalone
from support.trials import ABORTED, KILLED, check_same_tree, read, write

SAVE = "torch.save(model[0].bias.tolist(), f'out/{epoch}.pt')"
CLEAR = "os.system('rm -rf out'); os.makedirs('out', exist_ok=True)"
ROTATE = "epoch and os.remove(f'out/{epoch - 1}.pt')"
SCRIPTS = {
    "checkpoints": (CLEAR, "pass", SAVE),
    "rotated": (CLEAR, "pass", f"{SAVE}; {ROTATE}"),
    "folder of the program": ("os.system('rm -rf out; mkdir out')", "pass", SAVE),
    "moved": (
        "os.system('rm -rf old; mkdir -p out; mv out old; mkdir out')",
        "pass",
        f"{SAVE}; os.system('rm -rf old')",
    ),
    "open log": (f"{CLEAR}; log = open('out/log.txt', 'w')", "print(epoch, step, total, file=log)", SAVE),
    "reopened log": (CLEAR, "print(epoch, step, total, file=open('out/log.txt', 'a'))", SAVE),
    "first version": (f"{CLEAR}; torch.save(0, 'out/best.pt')", "pass", "epoch or torch.save(total, 'out/best.pt')"),
}


@pytest.mark.proof
@pytest.mark.parametrize("kind", cases(SCRIPTS))
def test_the_tree_is_that_of_an_undisturbed_run(trial, tmp_path, script, kind):
    set_up, step, end = SCRIPTS[kind]
    write(script, set_up, step=step, end=end)
    check_same_tree(trial, tmp_path, script)


def test_a_file_that_the_user_has_removed_stays_away(trial, tmp_path, script):
    write(script, CLEAR, end=SAVE)
    assert trial(tmp_path, script, kill_at=22) == KILLED
    assert trial(tmp_path, script, ends_job=True) == 0
    (tmp_path / "out/0.pt").unlink()
    assert trial(tmp_path, script) == 0, read(tmp_path)
    assert sorted(path.name for path in tmp_path.glob("out/*")) == ["1.pt", "2.pt"]


def test_a_kill_between_the_removal_and_the_training_loses_nothing(trial, tmp_path, script):
    write(script, f"{CLEAR}; os.path.exists('dies') and os.kill(os.getpid(), 9)", end=SAVE)
    assert trial(tmp_path, script, kill_at=22) == KILLED
    (tmp_path / "dies").touch()
    assert trial(tmp_path, script) == KILLED
    (tmp_path / "dies").unlink()
    assert trial(tmp_path, script) == 0, read(tmp_path)
    assert sorted(path.name for path in tmp_path.glob("out/*")) == ["0.pt", "1.pt", "2.pt"]


def test_the_run_stops_each_time_if_its_files_could_not_be_linked(trial, tmp_path, script):
    write(script, CLEAR, end=SAVE)
    assert trial(tmp_path, script, kill_at=22) == KILLED
    for number in range(MOST_FILES):
        (tmp_path / f"out/{number}.png").write_text("image")
    assert [trial(tmp_path, script), trial(tmp_path, script)] == [ABORTED, ABORTED], read(tmp_path)
    assert "they can't be restored: out/" in read(tmp_path)


TWO_RANKS = """
import os, torch, torch.distributed as dist
os.chdir(os.path.dirname(__file__))
dist.init_process_group("gloo")
rank = dist.get_rank()
if not rank:
    os.system("rm -rf epochs; mkdir epochs")
dist.barrier()
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for step in range(12):
    model(torch.randn(4, 4)).square().mean().backward()
    optimizer.step()
    torch.save(step, f"epochs/{step}-of-{rank}.pt")
    if rank and step == 8 and os.system("mkdir killed 2>/dev/null") == 0:
        os.kill(os.getpid(), 9)
dist.destroy_process_group()
"""


@pytest.mark.long
def test_one_rank_removes_the_files_of_both(tmp_path):
    (script := tmp_path / "train.py").write_text(TWO_RANKS)
    with standalone(tmp_path, "--auto-resume", "--nproc-per-node", "2", script=script) as run:
        assert run.finish(300) == 0, run.text() + run.logs()
        assert "falls back" not in " ".join(run.text().split())
    assert (tmp_path / "killed").exists()
    assert len(list(tmp_path.glob("epochs/*"))) == 24
