"""Recipes for ``-m torchtitan.train --module unchanged.titan_recipes_0_4 --config NAME``.

They train torchtitan's debug model, cut to two layers, on the files in the directory ``$TITAN_ASSETS``.
"""

from __future__ import annotations

import contextlib
import dataclasses
import logging

import grain.python as grain
import torch
from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.components.data import (
    ConcatThenSplitPackingConfig,
    GrainDataLoader,
    HuggingFaceStreamingSource,
    IndexedJsonlSource,
    SingleDatasetConfig,
)
from torchtitan.components.data.text_datasets import TextProcessor
from torchtitan.components.loss import ChunkedLossWrapper, CrossEntropyLoss
from torchtitan.components.optim import AdamW
from torchtitan.components.optim.ema import EMA
from torchtitan.components.validator import Validator
from torchtitan.config import TrainingConfig
from torchtitan.config.parallelism import ParallelismConfig
from torchtitan.distributed import cuda_graph
from torchtitan.models.common.attention import InnerAttention
from torchtitan.models.llama3 import build_model_config
from torchtitan.trainer import Trainer
from unchanged.titan_common import ASSETS, Losses, attention

from seamark._base.patching import replaced

TEXTS = f"{ASSETS}/texts.jsonl"
INDEXED = IndexedJsonlSource.Config(patterns=(TEXTS,))
STREAM = HuggingFaceStreamingSource.Config(path="json", split="train", load_dataset_kwargs={"data_files": TEXTS})


class PlainAttention(InnerAttention):
    @dataclasses.dataclass(kw_only=True, slots=True)
    class Config(InnerAttention.Config):
        pass

    def __init__(self, config):
        super().__init__()

    def forward(self, q_THK, k_THK, v_THV, **_):  # noqa: N803 - tensor parallelism finds them by these names
        return attention(q_THK, k_THK, v_THV, is_training=self.training)


def widening(multiply):
    """On simulated GPUs, a product with ``out_dtype`` computes nothing. torchtitan makes its gradients that way."""

    def call(*factors, out_dtype=None, **named):
        return multiply(*(factor.to(out_dtype or factor.dtype) for factor in factors), **named)

    return call


def loader(source, **settings):
    # By default, each new loader would read 500 samples ahead.
    settings["read_options"] = grain.ReadOptions(num_threads=2, prefetch_buffer_size=4)
    texts = SingleDatasetConfig(source=source, processor=TextProcessor.Config())
    return GrainDataLoader.Config(dataset=ConcatThenSplitPackingConfig(dataset=texts), **settings)


def least(**degrees):
    """Has only the settings without which nothing runs, or nothing can be compared."""
    parallelism = ParallelismConfig(**degrees)
    model = build_model_config("debugmodel", seq_len=16, parallelism=parallelism)
    del model.layers[2:]
    for layer in model.layers:
        sharding = layer.attention.inner_attention.sharding_config
        layer.attention.inner_attention = PlainAttention.Config(sharding_config=sharding)
    loss = ChunkedLossWrapper.Config(loss_fn=CrossEntropyLoss.Config(global_vocab_size=model.vocab_size))
    training = TrainingConfig(steps=12, max_context_length=16, num_tokens_per_microbatch_per_dp_rank=32)
    data = loader(STREAM, max_num_documents=16)
    config = Trainer.Config(model=model, parallelism=parallelism, loss=loss, training=training, dataloader=data)
    config.optim.optimizer.optimizers, config.optim.lr_scheduler.warmup_steps = [AdamW.Config(pattern=".*")], 2
    config.hf_assets_path, config.debug.seed = ASSETS, 1
    config.metrics.disable_color_printing, config.metrics.log_freq = True, 1
    logging.getLogger().addHandler(Losses())
    return config


def defaults():
    """Simulated GPUs can neither compile nor capture, so what torchtitan hands over for that runs as it is."""
    torch.compiler.set_stance("force_eager")
    torch.mm, torch.addmm = widening(torch.mm), widening(torch.addmm)
    cuda_graph._wrap_with_cuda_graph = lambda function, **_: function
    return least()


def captured_optimizer():
    """The step of the optimizers is like a CUDA graph's: it keeps its learning rates, and later runs no hooks."""
    config = defaults()
    config.optim.enable_cuda_graph = True
    cuda_graph._wrap_with_cuda_graph = lambda function, name, **_: (
        replaying(function) if name == "optimizer" else function
    )
    return config


def replaying(update):
    optimizers, calls = update.__self__.optimizers.optimizers, []

    def run(loss):
        calls.append([optimizer.param_groups[0]["lr"] for optimizer in optimizers])
        assert all(torch.is_tensor(rate) and rate is first for rate, first in zip(calls[-1], calls[0], strict=True))
        with contextlib.ExitStack() as stack:
            for optimizer in optimizers if len(calls) > 1 else []:
                stack.enter_context(replaced(optimizer, _optimizer_step_pre_hooks={}, _optimizer_step_post_hooks={}))
            return update(loss)

    return run


def fsdp(**degrees):
    config = least(**degrees)
    config.model.local_compile_regions, config.training.disable_cuda_graphs = [], True
    config.training.mixed_precision_param, config.debug.enable_structured_logging = "float32", False
    config.dataloader = loader(STREAM, streaming_shuffle_buffer_size=5, max_num_documents=16)
    config.validator = Validator.Config(freq=3, steps=1, dataloader=loader(INDEXED))
    config.checkpointer = CheckpointManager.Config(interval=4)
    config.optim.ema = EMA.Config(decays=[0.9], half_life_fractions=[0.5])
    return config


def without_checkpoints():
    config = fsdp()
    config.checkpointer, config.training.steps = None, 24
    return config


def forty_steps():
    config = without_checkpoints()
    config.training.steps = 40
    return config


def with_all_parts():
    config = fsdp()
    cuda_graph._wrap_with_cuda_graph = lambda function, **_: function
    config.training.disable_cuda_graphs, config.optim.enable_cuda_graph, config.validator.freq = False, True, 1000
    return config


def tensor_parallel():
    config = fsdp(tensor_parallel_degree=2)
    config.optim.ema.offload_to_cpu = True
    return config


def pipeline():
    config = fsdp(pipeline_parallel_degree=2, num_pp_microbatches=2)
    config.dataloader = loader(INDEXED)
    return config


def pipeline_with_one_line():
    from seamark.integrations.torchtitan import enable_auto_resume

    enable_auto_resume()
    return pipeline()
