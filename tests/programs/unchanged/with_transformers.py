"""A language model with transformers' Trainer: with_transformers.py [fsdp | fsdp1] [peft] [fp16]

It knows nothing of Seamark. An epoch has 6 steps, of which the last one is shorter.
"""

import json
import os
import sys
from pathlib import Path

import torch
from transformers import EarlyStoppingCallback, LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments, set_seed
from transformers.trainer_utils import get_last_checkpoint


def masked(rows):
    """Draws from the global generator, as DataCollatorForLanguageModeling does."""
    tokens = torch.stack([row["input_ids"] for row in rows])
    is_hidden = torch.rand(tokens.shape) < 0.4
    return {"input_ids": tokens.masked_fill(is_hidden, 0), "labels": tokens.masked_fill(~is_hidden, -100)}


on_gpu = torch.cuda.is_available()
if on_gpu:
    # Without this, FSDP2 of torch 2.14 now and then computes with wrong weights: see docs/train/gpu.md.
    torch.accelerator.current_stream = torch.cuda.current_stream
options = {"fsdp": True, "fsdp_config": {"version": 2}} if "fsdp" in sys.argv else {}
if "fsdp1" in sys.argv:
    options = {"fsdp": "full_shard auto_wrap", "fsdp_config": {"version": 1}}
arguments = TrainingArguments(
    "trained",
    use_cpu=not on_gpu,
    full_determinism=on_gpu,
    fp16="fp16" in sys.argv,
    num_train_epochs=3,
    per_device_train_batch_size=2,
    gradient_accumulation_steps=2,
    learning_rate=1e-2,
    warmup_steps=2,
    logging_steps=4,
    eval_strategy="steps",
    eval_steps=5,
    save_steps=5,
    save_total_limit=2,
    load_best_model_at_end=True,
    report_to="none",
    disable_tqdm=True,
    **options,
)
set_seed(0)
data = [{"input_ids": row} for row in torch.randint(1, 32, (52, 12))]
sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2}
model = LlamaForCausalLM(LlamaConfig(vocab_size=32, attention_dropout=0.1, **sizes))
if "peft" in sys.argv:
    from peft import LoraConfig, get_peft_model

    model = get_peft_model(model, LoraConfig(r=2, lora_dropout=0.1, target_modules=["q_proj", "v_proj"]))
trainer = Trainer(
    model,
    arguments,
    data_collator=masked,
    train_dataset=data[:44],
    eval_dataset=data[44:],
    callbacks=[EarlyStoppingCallback(early_stopping_patience=4)],
)
output = trainer.train(resume_from_checkpoint=get_last_checkpoint("trained") if os.path.isdir("trained") else None)
final = trainer.evaluate()
if trainer.is_world_process_zero():
    history = [
        {key: value for key, value in entry.items() if "time" not in key and "second" not in key}
        for entry in trainer.state.log_history
    ]
    checkpoints = sorted(path.name for path in Path("trained").glob("checkpoint-*"))
    result = [output.training_loss, final["eval_loss"], trainer.state.best_model_checkpoint, checkpoints, history]
    Path("result.json").write_text(json.dumps(result))
