"""The commands and the files with which tests run torchtitan."""

from __future__ import annotations

import importlib.metadata
import json
import random
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from support.checkout import PROGRAMS

VERSION = next((found.version for found in importlib.metadata.distributions(name="torchtitan")), "")
RECIPES = {"0.3.0": "unchanged.titan_recipes_0_3", "0.4.0": "unchanged.titan_recipes_0_4"}
needs_torchtitan = pytest.mark.skipif(VERSION not in RECIPES, reason="needs torchtitan 0.3.0 or 0.4.0")

PRELOAD = ("--preload", "torch._inductor.compile_fx,torch.distributed.checkpoint,torch.distributed.pipelining")
"""Cheaper for two cores than a spare process for each rank that imports these."""


def titan(recipe: str) -> list[str]:
    return ["-m", "torchtitan.train", "--module", RECIPES.get(VERSION, ""), "--config", recipe]


@contextmanager
def assets_in(assets: Path) -> Iterator[None]:
    """A tokenizer, and texts that last for five steps of two ranks."""
    words, chance = [f"w{number}" for number in range(60)], random.Random(0)
    vocabulary = {word: number for number, word in enumerate(["<s>", "</s>", "[UNK]", *words])}
    model = {"type": "WordLevel", "vocab": vocabulary, "unk_token": "[UNK]"}
    tokenizer = {"version": "1.0", "added_tokens": [], "pre_tokenizer": {"type": "Whitespace"}, "model": model}
    (assets / "tokenizer.json").write_text(json.dumps(tokenizer))
    (assets / "tokenizer_config.json").write_text(json.dumps({"bos_token": "<s>", "eos_token": "</s>"}))
    texts = [" ".join(chance.choices(words, k=12)) for _ in range(24)]
    (assets / "texts.jsonl").write_text("\n".join(json.dumps({"text": text}) for text in texts))
    (assets / "texts.txt").write_text("\n".join(texts))
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TITAN_ASSETS", str(assets))
        patch.setenv("HF_HUB_OFFLINE", "1")
        patch.setenv("PYTHONPATH", str(PROGRAMS), prepend=":")
        yield
