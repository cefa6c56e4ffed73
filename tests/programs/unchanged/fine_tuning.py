"""Fine-tunes the upper layers of a pretrained encoder. Each step pauses while the file in ``NODE_HOLD`` exists."""

import argparse
import itertools
import json
import os
import random
import time

import torch
import transformers

parser = argparse.ArgumentParser()
parser.add_argument("--model")
parser.add_argument("--steps", type=int)
parser.add_argument("--pause", type=float)
options = parser.parse_args()


class Progress(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        print(f"STEP {state.global_step} of {os.getpid()}", flush=True)
        time.sleep(options.pause * os.path.exists(os.environ.get("NODE_HOLD", "")))

    def on_log(self, args, state, control, logs, **_):
        losses = {name: value for name, value in logs.items() if name.endswith("loss")}
        with open("out/losses.jsonl", "a") as log:
            print(json.dumps({"step": state.global_step, **losses}), file=log)


def reviews(tokenizer):
    """A tenth of the labels is wrong, so that the loss never vanishes."""
    things = ["film", "meal", "hotel", "book", "concert", "trip", "lecture", "game"]
    verdicts = {"awful": 0, "dull": 0, "poor": 0, "a mess": 0, "great": 1, "lovely": 1, "superb": 1, "a joy": 1}
    rows = [
        {**tokenizer(f"the {thing} {verb} {verdict}"), "label": verdicts[verdict] ^ (random.random() < 0.1)}
        for thing, verb, verdict in itertools.product(things, ["is", "was", "seemed", "has been"], verdicts)
    ]
    return random.sample(rows, len(rows))


transformers.set_seed(0)
tokenizer = transformers.AutoTokenizer.from_pretrained(options.model)
model = transformers.AutoModelForSequenceClassification.from_pretrained(options.model, hidden_dropout_prob=0.1)
model.base_model.embeddings.requires_grad_(False)
model.base_model.encoder.layer[:-2].requires_grad_(False)
rows = reviews(tokenizer)
arguments = transformers.TrainingArguments(
    "out",
    max_steps=options.steps,
    per_device_train_batch_size=2,
    warmup_steps=10,
    logging_steps=5,
    eval_strategy="steps",
    eval_steps=10,
    save_steps=options.steps // 25,
    save_total_limit=2,
    save_on_each_node=True,
    report_to="tensorboard",
    ddp_find_unused_parameters=False,
    disable_tqdm=True,
    use_cpu=True,
)
trainer = transformers.Trainer(
    model, arguments, train_dataset=rows[16:], eval_dataset=rows[:16], processing_class=tokenizer, callbacks=[Progress]
)
trainer.remove_callback(transformers.PrinterCallback)
trainer.train()
trainer.save_model("final")
torch.distributed.destroy_process_group()
