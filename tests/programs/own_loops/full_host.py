"""``full_host.py``: 30 steps of DDP with 25 MB of replicated state, BatchNorm, and 2 MB of each rank's own features.

The file ``$MARKS/copy-RANK`` or ``$MARKS/write-RANK`` makes that rank stand still in the middle of its next snapshot or
share. It then renames the file to ``stands``, and writes its pid there.
While ``$NODE_HOLD`` exists, step 25 does not end.
"""

import hashlib
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

MARKS = Path(os.environ.get("MARKS", "/nowhere"))


def stand_still_in(owner, name, mark):
    original = getattr(owner, name)

    def wrapped(*arguments):
        original(*arguments)
        if (request := MARKS / f"{mark}-{os.environ['RANK']}").exists():
            request.write_text(str(os.getpid()))
            request.rename(MARKS / "stands")
            time.sleep(600)

    setattr(owner, name, wrapped)


if "MARKS" in os.environ:
    from seamark._checkpoint_files.streams import Streaming
    from seamark._storage.memory.copying import _FromHost

    stand_still_in(_FromHost, "_copy_large", "copy")
    stand_still_in(Streaming, "write", "write")

dist.init_process_group("gloo")
torch.manual_seed(0)
model = nn.Sequential(*(nn.Linear(250, 250) for _ in range(30)), nn.BatchNorm1d(250))
model.register_buffer("table", torch.rand(2500, 250))
model = nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.Adam(model.parameters())
torch.manual_seed(1 + dist.get_rank())
features = torch.zeros(2000, 250)
for step in range(30):
    outputs = model(torch.randn(4, 250) + features.mean(0))
    (outputs - model.module.table[step]).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    features += outputs.detach()[0]
    sys.stdout.write(f"STEP {step} \n" * (dist.get_rank() == 0))
    sys.stdout.flush()
    time.sleep(0.3 * ("MARKS" in os.environ))
    while step == 25 and os.path.exists(os.environ.get("NODE_HOLD", "")):
        time.sleep(0.05)
if dist.get_rank() == 0:
    tensors = [*model.state_dict().values(), features]
    print("RESULT", hashlib.md5(b"".join(tensor.numpy().tobytes() for tensor in tensors)).hexdigest())
dist.destroy_process_group()
