import torch
from darts.models import NBEATSModel
from darts.utils.timeseries_generation import sine_timeseries
from pytorch_lightning.callbacks import EarlyStopping
from torchmetrics import MeanAbsoluteError

series = sine_timeseries(length=260, value_frequency=0.07, dtype="float32")
training, validation = series.split_after(0.75)
model = NBEATSModel(
    input_chunk_length=16,
    output_chunk_length=4,
    num_stacks=3,
    layer_widths=448,
    dropout=0.1,
    batch_size=8,
    n_epochs=7,
    random_state=0,
    torch_metrics=MeanAbsoluteError(),
    lr_scheduler_cls=torch.optim.lr_scheduler.ReduceLROnPlateau,
    lr_scheduler_kwargs={"patience": 0},
    model_name="sine",
    save_checkpoints=True,
    log_tensorboard=True,
    force_reset=True,
    pl_trainer_kwargs={
        "accelerator": "cpu",
        "devices": 2,
        "strategy": "ddp_find_unused_parameters_true",
        "log_every_n_steps": 2,
        "callbacks": [EarlyStopping("val_loss", patience=10)],
    },
)
model.fit(training, val_series=validation)
model.save("sine.pt")
