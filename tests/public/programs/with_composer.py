import torch
from composer import Trainer
from composer.loggers import TensorboardLogger
from composer.models import ComposerClassifier
from toy import new_model, samples

model = ComposerClassifier(new_model(), num_classes=2)
Trainer(
    model=model,
    optimizers=torch.optim.Adam(model.parameters()),
    train_dataloader=torch.utils.data.DataLoader(samples, 4, shuffle=True),
    eval_dataloader=torch.utils.data.DataLoader(samples, 32),
    max_duration="5ep",
    # The logger begins another file at each flush, and after each epoch and evaluation.
    loggers=TensorboardLogger("board", flush_interval=10),
    run_name="toy",
    seed=0,
    progress_bar=False,
).fit()
