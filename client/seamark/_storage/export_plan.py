"""Chooses the files of an export: one ``state_dict``, or the folder that ``from_pretrained`` loads."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from seamark._checkpoint_files.marks import CheckpointError
from seamark._state.pretrained import Adapter, Pretrained

STATE_DICTS, SAFETENSORS = (".pt", ".pth", ".bin"), ".safetensors"


class ModelOutline(NamedTuple):
    """What a state has of one model.

    Attributes:
        sizes: the bytes of each weight.
        tied: maps each alias of a tied weight to its key in ``sizes``.
        left_out: the number of frozen tensors that the state lacks.
        pretrained: the description of the model of transformers or PEFT in it, if any.
    """

    sizes: Mapping[str, int]
    tied: Mapping[str, str]
    left_out: int = 0
    pretrained: Pretrained | None = None


class ExportPlan(NamedTuple):
    """The files of an export, by their paths in ``folder``.

    Attributes:
        weights: for each key of each weights file, the tensor's name in the model.
        tied: maps each alias of a tied weight to its key in the files.
        texts: the content of the other files.
        warnings: what the export lacks.
        is_folder: whether the whole folder is the export.
    """

    folder: Path
    weights: dict[str, dict[str, str]]
    tied: Mapping[str, str]
    texts: dict[str, str]
    warnings: list[str]
    is_folder: bool = True

    @property
    def names(self) -> list[str]:
        """The model's name for each exported tensor."""
        return [name for keys in self.weights.values() for name in keys.values()]


def plan_export(model: ModelOutline, output: Path, shard_bytes: int) -> ExportPlan:
    """Returns the files for ``output``, which is a folder unless it has the suffix of a weights file."""
    warnings = []
    if model.left_out:
        warnings.append(
            f"the state lacks {model.left_out} frozen tensors, which the script loads itself. Load the base model "
            "first, and then this export with strict=False"
        )
    if output.suffix in (*STATE_DICTS, SAFETENSORS):
        weights = {output.name: {name: name for name in model.sizes}}
        return ExportPlan(output.parent, weights, model.tied, {}, warnings, is_folder=False)
    pretrained = model.pretrained
    # A wrapper with weights of its own, such as a head, is a model that only the script can load.
    if pretrained and all(name.startswith(pretrained.prefix) for name in model.sizes):
        if pretrained.adapters and all(adapter.keys for adapter in pretrained.adapters):
            return _of_adapters(model, pretrained, output)
        if pretrained.config:
            return _of_model(model, pretrained, output, shard_bytes, warnings)
        warnings.append("this model can't be exported for from_pretrained, so the files have its state_dict")
    return _of_model(model, Pretrained(""), output, shard_bytes, warnings)


def _of_model(model: ModelOutline, pretrained: Pretrained, folder: Path, limit: int, warnings: list[str]) -> ExportPlan:
    prefix = pretrained.prefix
    shards = _shards_of(model.sizes, limit)
    weights = {file: {name.removeprefix(prefix): name for name in names} for file, names in shards.items()}
    tied = {alias.removeprefix(prefix): name.removeprefix(prefix) for alias, name in model.tied.items()}
    configs = {"config.json": pretrained.config, "generation_config.json": pretrained.generation_config}
    texts = {file: text for file, text in configs.items() if text}
    if len(weights) > 1:
        places = {key: file for file, keys in weights.items() for key in keys}
        index = {"metadata": {"total_size": sum(model.sizes.values())}, "weight_map": places}
        texts[f"model{SAFETENSORS}.index.json"] = json.dumps(index, indent=2)
    if "auto_map" in json.loads(pretrained.config or "{}"):
        warnings.append("the model has code of its own, which no checkpoint has: copy its .py files to the export")
    return ExportPlan(folder, weights, tied, texts, warnings)


def _of_adapters(model: ModelOutline, pretrained: Pretrained, folder: Path) -> ExportPlan:
    plan = ExportPlan(folder, {}, {}, {}, [])
    for adapter in pretrained.adapters:
        place = _place_of(adapter)
        names = {key: pretrained.prefix + name for key, name in adapter.keys.items()}
        names = {key: model.tied.get(name, name) for key, name in names.items()}
        saved = {key: name for key, name in names.items() if name in model.sizes}
        if missing := len(names) - len(saved):
            plan.warnings.append(f"the state lacks {missing} frozen tensors of the adapter in {folder / place}")
        if saved:
            plan.weights[f"{place}adapter_model{SAFETENSORS}"] = saved
            plan.texts[f"{place}adapter_config.json"] = adapter.config
    return plan


def _place_of(adapter: Adapter) -> str:
    path = Path(adapter.folder)
    if path.is_absolute() or ".." in path.parts:
        raise CheckpointError(f"the adapter {adapter.folder} would lie outside of the export: export to a .pt file")
    return adapter.folder and f"{adapter.folder}/"


def _shards_of(sizes: Mapping[str, int], limit: int) -> dict[str, list[str]]:
    shards, used = [list[str]()], 0
    for name, size in sizes.items():
        if shards[-1] and used + size > limit:
            shards, used = [*shards, []], 0
        shards[-1].append(name)
        used += size
    number = "-{:05d}" + f"-of-{len(shards):05d}" if len(shards) > 1 else ""
    return {f"model{number.format(at)}{SAFETENSORS}": names for at, names in enumerate(shards, 1)}
