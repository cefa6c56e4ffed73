"""Recipes for ``-m torchtitan.train --module unchanged.titan_recipes_0_3 --config NAME``.

They train torchtitan's debug model, cut to two layers, on the files in the directory ``$TITAN_ASSETS``.
"""

from __future__ import annotations

import dataclasses
import logging
import operator

import datasets
from torchtitan.hf_datasets import DatasetConfig
from torchtitan.hf_datasets.text_datasets import DATASETS, HuggingFaceTextDataLoader
from torchtitan.models.common.attention import ScaledDotProductAttention
from torchtitan.models.llama3.config_registry import llama3_debugmodel
from unchanged.titan_common import ASSETS, Losses, attention


def texts(path):
    return datasets.Dataset.from_dict({"text": [*open(path)]})


def stream(path):
    return texts(path).to_iterable_dataset(num_shards=2)


for loader in (texts, stream):
    DATASETS[loader.__name__] = DatasetConfig(f"{ASSETS}/texts.txt", loader, operator.itemgetter("text"))


class PlainAttention(ScaledDotProductAttention):
    @dataclasses.dataclass(kw_only=True, slots=True)
    class Config(ScaledDotProductAttention.Config):
        pass

    def forward(self, q_BLNH, k_BLNH, v_BLNH, **_):  # noqa: N803 - tensor parallelism finds them by these names
        return attention(q_BLNH, k_BLNH, v_BLNH, is_training=self.training)


def fsdp():
    config = llama3_debugmodel()
    del config.model_spec.model.layers[2:]
    for layer in config.model_spec.model.layers:
        layer.attention.inner_attention = PlainAttention.Config()
    config.hf_assets_path, config.activation_checkpoint = ASSETS, None
    config.debug.seed, config.debug.deterministic, config.debug.enable_structured_logging = 1, True, False
    config.training.steps, config.training.seq_len, config.training.local_batch_size = 12, 16, 2
    config.training.disable_cuda_graphs, config.training.mixed_precision_param = True, "float32"
    config.dataloader.dataset = "stream"
    config.validator.enable, config.validator.freq, config.validator.steps = True, 3, 1
    config.validator.dataloader = HuggingFaceTextDataLoader.Config(dataset="texts")
    config.checkpoint.enable, config.checkpoint.interval, config.checkpoint.last_save_model_only = True, 4, True
    config.metrics.disable_color_printing = True
    logging.getLogger().addHandler(Losses())
    return config


def without_checkpoints():
    config = fsdp()
    config.checkpoint.enable, config.training.steps = False, 24
    return config


def forty_steps():
    config = without_checkpoints()
    config.training.steps = 40
    return config


def with_all_parts():
    return fsdp()


def tensor_parallel():
    config = fsdp()
    config.parallelism.tensor_parallel_degree, config.dataloader.num_workers = 2, 1
    return config


def pipeline():
    config = fsdp()
    config.parallelism.pipeline_parallel_degree, config.parallelism.pipeline_parallel_schedule = 2, "1F1B"
    config.dataloader.dataset = "texts"
    return config


def pipeline_with_one_line():
    from seamark.integrations.torchtitan import enable_auto_resume

    enable_auto_resume()
    return pipeline()
