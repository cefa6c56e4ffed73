"""A classifier with Lightning: with_lightning.py [ddp | fsdp | fsdp2 | tensor | gan] [pytorch_lightning | two]

It knows nothing of Seamark. An epoch has 6 steps. With "two", Lightning starts two ranks itself.
"""

import importlib
import json
import os
import sys
from pathlib import Path

import torch
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset, random_split
from torchmetrics import Accuracy

L = importlib.import_module("pytorch_lightning" if "pytorch_lightning" in sys.argv else "lightning.pytorch")
KIND, RANKS = [*sys.argv[1:], "ddp"][0], 2 if "two" in sys.argv else int(os.environ.get("WORLD_SIZE", "1"))


class Classifier(L.LightningModule):
    def __init__(self, rate=0.02):
        super().__init__()
        self.save_hyperparameters()
        self.layers = nn.Sequential(nn.Linear(8, 16), nn.ReLU(), nn.Linear(16, 8), nn.Dropout(0.2), nn.Linear(8, 4))
        self.accuracy = Accuracy("multiclass", num_classes=4)

    def training_step(self, batch):
        inputs, labels = batch
        loss = cross_entropy(scores := self.layers(inputs), labels)
        self.accuracy(scores, labels)
        self.log_dict({"loss": loss, "accuracy": self.accuracy}, on_step=True, on_epoch=True, sync_dist=True)
        return loss

    def validation_step(self, batch):
        self.log("val_loss", cross_entropy(self.layers(batch[0]), batch[1]), sync_dist=True)

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), lr=self.hparams.rate, foreach=False)
        plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=0, threshold=0.5, factor=0.5)
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": plateau, "monitor": "loss_epoch"}}


class Divided(Classifier):
    def configure_model(self):
        if KIND == "tensor":
            plan = {"0": ColwiseParallel(), "2": RowwiseParallel()}
            parallelize_module(self.layers, self.device_mesh["tensor_parallel"], plan)
        else:
            for part in (self.layers[0], self.layers):
                fully_shard(part, mesh=self.device_mesh["data_parallel"])


class TwoOptimizers(Classifier):
    def __init__(self):
        super().__init__()
        self.automatic_optimization = False

    def training_step(self, batch):
        # The script's steps are counted by their updates, so each batch makes one.
        optimizer = self.optimizers()[self.global_step % 2]
        self.toggle_optimizer(optimizer)
        optimizer.zero_grad()
        self.manual_backward(super().training_step(batch))
        optimizer.step()
        self.untoggle_optimizer(optimizer)

    def configure_optimizers(self):
        return [torch.optim.Adam(part.parameters(), lr=0.02) for part in (self.layers[:2], self.layers[2:])]


L.seed_everything(0)
accumulation, copies = 1 if KIND == "gan" else 2, 1 if KIND == "tensor" else RANKS
count = 6 * accumulation * copies * 2
samples = TensorDataset(torch.randn(count + 8, 8), torch.randint(4, (count + 8,)))
training, validation = random_split(samples, [count, 8])
kind, strategy = {
    "ddp": (Classifier, lambda: "ddp" if RANKS > 1 else "auto"),
    "gan": (TwoOptimizers, lambda: "ddp_find_unused_parameters_true"),
    "fsdp": (Classifier, lambda: L.strategies.FSDPStrategy(auto_wrap_policy={nn.Linear})),
    "fsdp2": (Divided, lambda: L.strategies.ModelParallelStrategy(RANKS, 1)),
    "tensor": (Divided, lambda: L.strategies.ModelParallelStrategy(1, RANKS)),
}[KIND]
best = L.callbacks.ModelCheckpoint(monitor="val_loss", save_top_k=2, save_last=True)
trainer = L.Trainer(
    accelerator="gpu" if torch.cuda.is_available() else "cpu",
    devices=RANKS,
    strategy=strategy(),
    max_epochs=4,
    accumulate_grad_batches=accumulation,
    log_every_n_steps=2,
    logger=L.loggers.CSVLogger("logs"),
    callbacks=[best, L.callbacks.EarlyStopping("val_loss", patience=5)],
)
trainer.fit(kind(), DataLoader(training, 2, shuffle=True), DataLoader(validation, 2), ckpt_path="last")
if trainer.is_global_zero:
    files = sorted(str(path) for pattern in ("*.ckpt", "version_*") for path in Path("logs").rglob(pattern))
    rows = Path(trainer.logger.log_dir, "metrics.csv").read_text().splitlines()
    result = [os.path.relpath(best.best_model_path), best.best_model_score.item(), files, rows]
    Path("result.json").write_text(json.dumps(result))
