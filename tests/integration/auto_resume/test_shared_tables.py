"""Several ranks append to one table. After a kill it has each row once."""

import pytest

from support.standalone import standalone

SCRIPT = """
import os, sys, torch, torch.distributed as dist

def log(step):
    with open("table.jsonl", "a") as file:
        file.write('{"step": %d}\\n' % step)

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for rank in range(2):
    if rank == dist.get_rank():
        log(-1)
    dist.barrier()
for step in range(12):
    model(torch.ones(2)).sum().backward()
    optimizer.step()
    if dist.get_rank() == 0 or sys.argv[1] == "in each step":
        log(step)
    dist.barrier()
    if (step, dist.get_rank(), os.environ["TORCHELASTIC_RESTART_COUNT"]) == (7, 1, "0"):
        os.kill(os.getpid(), 9)
dist.destroy_process_group()
"""


@pytest.mark.long
@pytest.mark.parametrize("second_rank_writes", ["in the setup", "in each step"])
def test_a_table_of_two_ranks(tmp_path, second_rank_writes):
    (script := tmp_path / "train.py").write_text(SCRIPT)
    more = {"script": script, "arguments": (second_rank_writes,), "prefix": ("env", "--chdir", str(tmp_path))}
    with standalone(tmp_path / "job", "--nproc-per-node", "2", "--auto-resume", **more) as run:
        assert run.finish(150) == 0, run.text()
        assert "resumed from step" in run.text()
    steps = sorted([*range(12)] * (2 if second_rank_writes == "in each step" else 1))
    assert (tmp_path / "table.jsonl").read_text().splitlines() == [f'{{"step": {step}}}' for step in (-1, -1, *steps)]
