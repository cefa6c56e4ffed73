"""Several ranks append to one table. After a kill it has each row once, or the terminal names it."""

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
    if dist.get_rank() == 0:
        log(step)
    dist.barrier()
    if (step, dist.get_rank(), os.environ["TORCHELASTIC_RESTART_COUNT"]) == (7, 1, "0"):
        if sys.argv[1] == "in a step too":
            log(-2)
        os.kill(os.getpid(), 9)
dist.destroy_process_group()
"""


@pytest.mark.parametrize("second_rank_writes", ["in the setup", "in a step too"])
def test_a_table_of_two_ranks(tmp_path, second_rank_writes):
    (script := tmp_path / "train.py").write_text(SCRIPT)
    more = {"script": script, "arguments": (second_rank_writes,), "prefix": ("env", "--chdir", str(tmp_path))}
    with standalone(tmp_path / "job", "--nproc-per-node", "2", "--auto-resume", **more) as run:
        assert run.finish(150) == 0, run.text()
        assert "resumed from step" in run.text()
        assert ("table.jsonl may have some lines twice" in run.text()) == (second_rank_writes == "in a step too")
    if second_rank_writes == "in the setup":
        rows = [f'{{"step": {step}}}' for step in (-1, -1, *range(12))]
        assert (tmp_path / "table.jsonl").read_text().splitlines() == rows
