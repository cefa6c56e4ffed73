"""The Trainer of Lightning, with validations and checkpoints."""

from small_training import EPOCHS, HELD_OUT, ROWS, Net, finish, make_optimizer
from torch.utils.data import DataLoader

try:
    import lightning
except ModuleNotFoundError:
    import pytorch_lightning as lightning


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net, self.history = Net(), []

    def training_step(self, rows):
        return self.net(rows)["loss"]

    def validation_step(self, rows, _):
        self.history.append(self.net(rows)["loss"].item())

    def configure_optimizers(self):
        optimizer, scheduler = make_optimizer(self)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


model = Module()
trainer = lightning.Trainer(accelerator="cpu", devices=2, max_epochs=EPOCHS, logger=False, enable_progress_bar=False)
trainer.fit(model, DataLoader(ROWS, 4, shuffle=True), DataLoader(HELD_OUT, 4))
finish(model, model.history)
