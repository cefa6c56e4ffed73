"""Trains a tiny Llama with tied weights. After each step it writes what torch gives as its whole ``state_dict``."""

import sys
import time

import torch
import torch.distributed as dist
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from transformers import LlamaConfig, LlamaForCausalLM

kind, out = sys.argv[1:]
dist.init_process_group("gloo")
torch.manual_seed(0)
sizes = {"vocab_size": 33_333, "hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1}
model = LlamaForCausalLM(LlamaConfig(**sizes, num_attention_heads=2, tie_word_embeddings=True, use_cache=False))
mesh, layers = dist.device_mesh.init_device_mesh("cpu", (2,)), model.model.layers
if kind == "tp":
    plan = {"gate_proj": ColwiseParallel(), "up_proj": ColwiseParallel(), "down_proj": RowwiseParallel()}
    parallelize_module(layers[0].mlp, mesh, plan)
layers[0] = checkpoint_wrapper(layers[0])
if kind == "fsdp2":
    fully_shard(model, mesh=mesh)
elif kind == "ddp":
    model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters())
for step in range(1, 500):
    tokens = torch.randint(0, 99, (2, 4))
    model(tokens, labels=tokens).loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    whole = get_model_state_dict(model, options=StateDictOptions(full_state_dict=True))
    if dist.get_rank() == 0:
        torch.save(whole, f"{out}/{step}.pt")
    print(f"STEP {step} ", flush=True)
    time.sleep(0.2)
