"""``long_rollback.py KIND``: 900 steps of DDP, with a log and rotated checkpoints. It knows nothing of Seamark.

A file ``kill``, ``sigterm`` or ``nan`` in the working directory asks for that failure in step 700. The kinds "join" and
"uneven" give the ranks different numbers of batches.
"""

import contextlib
import os
import signal
import sys
import time

import torch
import torch.distributed as dist
from parts import Noisy, build, finish
from torch.utils.data import DataLoader, DistributedSampler


class SlowToSnapshot(torch.nn.Identity):
    """Stands for a large state, which uses up the credit of the snapshots in a few steps."""

    def get_extra_state(self):
        time.sleep(0.5)

    def set_extra_state(self, _):
        pass


def is_asked_for(failure):
    with contextlib.suppress(FileNotFoundError):
        if step == 700 and rank == 1:
            os.rename(failure, f"../{failure}")
            return True
    return False


dist.init_process_group("gloo")
kind, rank, rows, step = sys.argv[1], dist.get_rank(), Noisy(2400), 0
net, optimizer = build()
model = torch.nn.parallel.DistributedDataParallel(net.append(SlowToSnapshot()))
sampler = DistributedSampler(rows)
loader = DataLoader(rows, 4, sampler=sampler)
log = open(f"log-{rank}", "w")  # noqa: SIM115
for epoch in range(3):
    sampler.set_epoch(epoch)
    with model.join() if kind == "join" else contextlib.nullcontext():
        # No snapshot comes at the end of an epoch whose length is not known.
        for batch in loader if kind == "even" else iter(rows.rows.split(4)[: 100 + 23 * rank]):
            if kind == "uneven" and step == 290:
                break
            if is_asked_for("kill"):
                os.kill(os.getpid(), signal.SIGKILL)
            if is_asked_for("sigterm"):
                os.kill(os.getpid(), signal.SIGTERM)
            optimizer.zero_grad()
            (loss := model(batch).square().mean()).backward()
            optimizer.step()
            if step == 700 and os.path.exists("nan"):
                net[0].bias.data.fill_(torch.nan)
            step += 1
            print(step, loss.item(), file=log)
            if step % 2 == 0 and rank == 0:
                torch.save(net[0].state_dict(), f"{step}.pt")
                if step > 4:
                    os.remove(f"{step - 4}.pt")
log.close()
if rank == 0:
    finish(net[:4], step)
dist.destroy_process_group()
