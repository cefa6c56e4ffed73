from anomalib.data import Folder
from anomalib.engine import Engine
from anomalib.models import Fastflow
from lightning import seed_everything

seed_everything(0)
parts = Folder(
    "parts", ["more/0", "more/1"], "data/images", "val/0", "val/1", "masks", train_batch_size=2, num_workers=0
)
model = Fastflow(pre_trained=False, flow_steps=2, pre_processor=Fastflow.configure_pre_processor((32, 32)))
engine = Engine(max_epochs=4, accelerator="cpu", devices=2, strategy="ddp_find_unused_parameters_true")
engine.fit(model, datamodule=parts)
engine.test(model, datamodule=parts)
