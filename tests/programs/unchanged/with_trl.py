"""Trains a tiny random language model with TRL, and writes a digest of its weights: ``with_trl.py grpo|dpo STEPS``."""

import hashlib
import json
import sys
import time
from pathlib import Path

import torch
import trl
from datasets import Dataset
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast, set_seed

METHOD, STEPS = sys.argv[1], int(sys.argv[2])
WORDS = ["<pad>", "<eos>", "<unk>", *"abcdefghijklm"]


class SlowToSnapshot(torch.nn.Module):
    """Simulates a large state, so that a kill repeats several steps."""

    def get_extra_state(self):
        if sys._getframe(1).f_globals["__name__"].startswith("seamark."):
            time.sleep(0.5)
        return torch.zeros(1)

    def set_extra_state(self, _):
        pass


def text(number, length):
    return " ".join(WORDS[3 + (number * (at + 1) + at) % 13] for at in range(length))


def early_letters(completions, **_):
    return [float(sum(map(completion.count, "abcd"))) for completion in completions]


set_seed(0)
words = Tokenizer(models.WordLevel({word: number for number, word in enumerate(WORDS)}, unk_token="<unk>"))
words.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
tokenizer = PreTrainedTokenizerFast(tokenizer_object=words, pad_token="<pad>", eos_token="<eos>", unk_token="<unk>")
sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
config = LlamaConfig(vocab_size=len(WORDS), pad_token_id=0, eos_token_id=1, bos_token_id=None, **sizes)
if not Path("base/model.safetensors").exists():
    LlamaForCausalLM(config).save_pretrained("base")
set_seed(1)
model = LlamaForCausalLM.from_pretrained("base")
common = {
    "output_dir": "trained",
    "max_steps": STEPS,
    "per_device_train_batch_size": 4,
    "gradient_accumulation_steps": 2,
    "learning_rate": 1e-2,
    "logging_steps": 4,
    "save_strategy": "no",
    "use_cpu": True,
    "bf16": False,
    "disable_tqdm": True,
}
rows = [{"prompt": text(n, 3), "chosen": " " + text(n + 1, 4), "rejected": " " + text(n + 5, 4)} for n in range(26)]
data = Dataset.from_list(rows)
if METHOD == "grpo":
    # With two iterations, half of the steps train on completions that an earlier step has generated.
    settings = trl.GRPOConfig(num_generations=2, max_completion_length=6, num_iterations=2, beta=0.04, **common)
    trainer = trl.GRPOTrainer(model, early_letters, settings, data.select_columns("prompt"), processing_class=tokenizer)
else:
    trainer = trl.DPOTrainer(model, args=trl.DPOConfig(**common), train_dataset=data, processing_class=tokenizer)
model.slow = SlowToSnapshot()
trainer.train()
digest = hashlib.sha256(b"".join(weight.detach().numpy().tobytes() for weight in model.parameters()))
losses = [entry["loss"] for entry in trainer.state.log_history if "loss" in entry]
if trainer.is_world_process_zero():
    Path("result.json").write_text(json.dumps({"weights": digest.hexdigest(), "losses": losses}))
