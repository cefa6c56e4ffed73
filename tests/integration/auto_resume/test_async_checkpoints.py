"""A checkpoint that Lightning writes in the background is not lost at a kill. One rank, without daemons."""

import pytest

from support.trials import KILLED, read

SCRIPT = """\
import os, signal, time
import lightning, torch
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.plugins.io import AsyncCheckpointIO, TorchCheckpointIO

class Slow(TorchCheckpointIO):
    def save_checkpoint(self, *arguments, **named):
        while "KILLS" in os.environ:
            time.sleep(1)
        super().save_checkpoint(*arguments, **named)

class Learner(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)

    def training_step(self, batch, number):
        if self.global_step == 9 and "KILLS" in os.environ:
            os.kill(os.getpid(), signal.SIGKILL)
        return self.layer(batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)

torch.manual_seed(0)
saves = ModelCheckpoint("saves", "{epoch}", save_top_k=-1)
options = dict(accelerator="cpu", logger=False, enable_progress_bar=False, plugins=[AsyncCheckpointIO(Slow())])
loader = torch.utils.data.DataLoader(torch.randn(16, 4), 4)
lightning.Trainer(max_epochs=3, callbacks=[saves], **options).fit(Learner(), loader)
"""


@pytest.mark.long
def test_the_resume_begins_before_the_unfinished_checkpoint(trial, tmp_path, script):
    script.write_text(SCRIPT)
    out = tmp_path / "out"
    assert trial(out, script, variables={"KILLS": "1"}) == KILLED, read(out)
    assert trial(out, script) == 0, read(out)
    assert sorted(path.name for path in (out / "saves").glob("*.ckpt")) == [f"epoch={each}.ckpt" for each in range(3)]
