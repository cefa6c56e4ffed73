"""The Trainer of transformers, with evaluations and checkpoints. Any argument names its optimizer."""

import sys

from small_training import EPOCHS, HELD_OUT, ROWS, Net, finish
from transformers import Trainer, TrainingArguments

model = Net()
arguments = TrainingArguments(
    "trained",
    use_cpu=True,
    num_train_epochs=EPOCHS,
    per_device_train_batch_size=4,
    learning_rate=0.01,
    logging_steps=5,
    eval_strategy="epoch",
    save_strategy="epoch",
    save_total_limit=2,
    label_names=["rows"],
    prediction_loss_only=True,
    report_to="none",
    disable_tqdm=True,
    **({"optim": sys.argv[1]} if sys.argv[1:] else {}),
)
training, held_out = ([{"rows": row} for row in rows] for rows in (ROWS, HELD_OUT))
trainer = Trainer(model, arguments, train_dataset=training, eval_dataset=held_out)
loss = trainer.train().training_loss
finish(
    model, [loss, *([entry["step"], entry.get("loss"), entry.get("eval_loss")] for entry in trainer.state.log_history)]
)
