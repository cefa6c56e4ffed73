"""Lightning's ModelParallelStrategy trains the bits of ``trainer.fit``, also through a kill."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.standalone import FRAMEWORKS, standalone
from support.torch_versions import needs_fsdp2_on_cpus

pytestmark = [pytest.mark.long, pytest.mark.inprocess]

SCRIPT = """
import os, pathlib, torch, seamark
import lightning.pytorch as L
from seamark.integrations.lightning import fit
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

os.chdir(pathlib.Path(__file__).parent)
SAMPLES = torch.randn(24, 4, generator=torch.Generator().manual_seed(0))

class Model(L.LightningModule):
    def __init__(self, how, kills):
        super().__init__()
        self.how, self.kills = how, kills
        self.net = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Tanh(), torch.nn.Linear(4, 2))

    def configure_model(self):
        if self.how == "data":
            fully_shard(self.net, mesh=self.device_mesh["data_parallel"])
        else:
            plan = {"0": ColwiseParallel(), "2": RowwiseParallel()}
            parallelize_module(self.net, self.device_mesh["tensor_parallel"], plan)

    def training_step(self, batch):
        if self.kills and (self.global_step, self.global_rank) == (5, 1) and not os.path.exists(self.how):
            pathlib.Path(self.how).touch()
            os.kill(os.getpid(), 9)
        loss = (self.net(batch + torch.rand(1)) - batch[:, :2]).square().mean()
        self.log("loss", loss, on_step=False, on_epoch=True, sync_dist=True)
        return loss

    def configure_optimizers(self):
        optimizer = torch.optim.Adam(self.parameters(), lr=0.01, foreach=False)
        plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=0, threshold=0.5)
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": plateau, "monitor": "loss"}}

@seamark.Wrapper()
def trained(how, ported, call: seamark.CallWrapper):
    torch.manual_seed(0)
    sizes = {"data_parallel_size": 1, "tensor_parallel_size": 1, f"{how}_parallel_size": 2}
    quiet = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
    strategy = L.strategies.ModelParallelStrategy(**sizes)
    trainer = L.Trainer(accelerator="cpu", devices=2, strategy=strategy, max_epochs=3, **quiet)
    model, loader = Model(how, ported), torch.utils.data.DataLoader(SAMPLES, 4)
    if ported:
        fit(trainer, call, model, loader, every=4)
    else:
        trainer.fit(model, loader)
    parts = [one.to_local().tolist() for one in model.parameters()]
    return parts, model.lr_schedulers().last_epoch, trainer.callback_metrics["loss"].item()

for how in ("data", "tensor"):
    assert trained(how, False) == trained(how, True)
"""


@needs_fsdp2_on_cpus
def test_shards_and_tensor_parallel_layers_continue_after_a_kill(tmp_path: Path) -> None:
    (path := tmp_path / "script.py").write_text(SCRIPT)
    options = (
        "--nproc-per-node",
        "2",
        "--max-restarts",
        "2",
        *FRAMEWORKS,
    )
    with standalone(tmp_path, *options, script=path) as run:
        assert run.finish(170.0) == 0, run.text() + run.logs()
    (log,) = tmp_path.rglob("rank_0.log")
    assert log.read_text().count("step 5: restored from the snapshot") == 2
