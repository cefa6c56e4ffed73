"""A Trainer that overfits, so that an early checkpoint is the best. It is slow while ``$NODE_HOLD`` exists."""

import os
import time

import torch
import transformers


class Net(torch.nn.Module):
    _keys_to_ignore_on_save = None

    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Linear(8, 64), torch.nn.ReLU(), torch.nn.Linear(64, 1))

    def forward(self, x, labels):
        return {"loss": (self.layers(x) - labels).square().mean()}


class Steps(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        print(f"STEP {state.global_step} of {os.getpid()}", flush=True)
        time.sleep(0.3 * os.path.exists(os.environ.get("NODE_HOLD", "")))


def rows(count, scale):
    return [{"x": torch.randn(8), "labels": scale * torch.randn(1)} for _ in range(count)]


torch.manual_seed(0)
arguments = transformers.TrainingArguments(
    "out",
    max_steps=400,
    per_device_train_batch_size=4,
    learning_rate=0.01,
    logging_steps=5,
    eval_strategy="steps",
    eval_steps=10,
    save_steps=10,
    save_total_limit=2,
    load_best_model_at_end=True,
    # The hosts share no disk, and each loads the best model.
    save_on_each_node=True,
    report_to="tensorboard",
    ddp_find_unused_parameters=False,
    disable_tqdm=True,
    use_cpu=True,
)
trainer = transformers.Trainer(
    Net(), arguments, train_dataset=rows(40, 1), eval_dataset=rows(16, 0), callbacks=[Steps()]
)
trainer.remove_callback(transformers.PrinterCallback)
trainer.train()
trainer.save_model("final")
print(f"BEST {trainer.state.best_global_step} with {trainer.evaluate()['eval_loss']}", flush=True)
torch.distributed.destroy_process_group()
