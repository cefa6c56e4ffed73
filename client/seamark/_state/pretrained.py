"""Describes the models of transformers and PEFT in a state, so that an export has the files of ``save_pretrained``.

The description only reads the model. The libraries' own functions for saving may run collectives or a forward pass,
ask the Hugging Face Hub, and change the configuration.
"""

from __future__ import annotations

import json
import logging
import sys
from collections.abc import Collection, Iterator, Mapping
from typing import Any, NamedTuple

import msgspec
from torch import nn

from seamark._state.schema import PackedState, entries
from seamark._torch.modules import non_persistent_buffers, public_name, registered_names

log = logging.getLogger("seamark.live")


class Adapter(msgspec.Struct):
    """An adapter of PEFT.

    Attributes:
        folder: its subfolder of an export; empty for the top.
        config: the text of ``adapter_config.json``.
        keys: for each key of its weights file, the tensor's name in the model. Empty if only a forward pass gives
            that file's tensors.
    """

    folder: str
    config: str
    keys: dict[str, str]


class Pretrained(msgspec.Struct):
    """What ``from_pretrained`` needs besides the weights.

    Attributes:
        prefix: what the script's wrappers put before the names of the weights.
        config, generation_config: the texts of these files; empty if the folder has none.
        adapters: if there are any, the folder has these in place of the model.
    """

    prefix: str
    config: str = ""
    generation_config: str = ""
    adapters: list[Adapter] = []


class _Found(NamedTuple):
    prefix: str
    model: Any


class PretrainedModels:
    """Provides ``Metadata.pretrained`` for the given models, by name."""

    def __init__(self, models: Mapping[str, nn.Module]) -> None:
        self._found = {name: found for name, model in models.items() if (found := _find(model))}
        self._settings: list[object] = []
        self._text = ""

    def packed(self) -> PackedState:
        """Returns the entry for a state, or nothing if no model has a description."""
        if not self._found:
            return {}
        # A model may complete its configuration in a forward pass, as with ``problem_type``.
        configs = (getattr(found.model, "config", None) for found in self._found.values())
        settings = [value for config in configs for value in getattr(config, "__dict__", {}).values()]
        if not self._text or list(map(id, settings)) != list(map(id, self._settings)):
            self._settings = settings
            self._text = msgspec.json.encode(dict(self._descriptions())).decode()
        return entries(pretrained=self._text)

    def _descriptions(self) -> Iterator[tuple[str, Pretrained]]:
        for name, found in self._found.items():
            try:
                yield name, _describe(found)
            except Exception as error:
                # A resume does not need it, and the export says what it lacks.
                log.info("an export of %s will have no configuration: %r", name, error)
                yield name, Pretrained(found.prefix)


def _peft_model() -> Any:
    return getattr(sys.modules.get("peft.peft_model"), "PeftModel", ())


def _find(model: nn.Module) -> _Found | None:
    """Returns the outermost module of PEFT or transformers in ``model``."""
    kinds = _peft_model(), getattr(sys.modules.get("transformers.modeling_utils"), "PreTrainedModel", ())
    modules = ((path, module) for path, module in model.named_modules() if isinstance(module, kinds))
    return next((_Found(path and f"{path}.", module) for path, module in modules), None)


def _describe(found: _Found) -> Pretrained:
    model = found.model
    if getattr(model, "peft_config", None):
        return Pretrained(found.prefix, adapters=[_adapter(model, name) for name in model.peft_config])
    config = json.loads(model.config.to_json_string())
    config["architectures"] = [type(model).__name__.removeprefix("FSDP")]
    config["dtype" if hasattr(model.config, "dtype") else "torch_dtype"] = str(model.dtype).removeprefix("torch.")
    generation = json.loads(model.generation_config.to_json_string()) if model.can_generate() else {}
    generation.pop("compile_config", None)
    return Pretrained(found.prefix, _as_text(config), _as_text(generation) if generation else "")


def _adapter(model: Any, name: str) -> Adapter:
    config = model.peft_config[name]
    settings = config.to_dict() | {"inference_mode": True}
    keys = dict(_adapter_keys(model, name))
    if not isinstance(model, _peft_model()):
        # The script has called ``add_adapter`` of transformers.
        folder = "" if name == "default" or len(model.peft_config) == 1 else name
        return Adapter(folder, _as_text(settings), {f"base_model.model.{key}": own for key, own in keys.items()})
    if config.task_type is None:
        base = type(model.get_base_model())
        settings["auto_mapping"] = {"base_model_class": base.__name__, "parent_library": base.__module__}
    if config.is_prompt_learning:
        keys["prompt_embeddings"] = keys.pop("prompt_encoder.embedding.weight", "")
        if not keys["prompt_embeddings"] or any(key.startswith("prompt_encoder.") for key in keys):
            keys = {}
    return Adapter("" if name == "default" else name, _as_text(settings), keys)


def _adapter_keys(model: Any, adapter: str) -> Iterator[tuple[str, str]]:
    """Yields the keys of an adapter's file, each with its tensor's name in ``model``.

    PEFT keeps each part of an adapter in a dict under the adapter's name, and its files leave that name out. They also
    have the trained weights outside of these dicts, such as biases.
    """
    in_dicts = set[int]()
    for path, module in _dicts_of_adapters(model, model.peft_config.keys()):
        in_dicts.update(map(id, module.parameters()))
        place = path.removesuffix(".modules_to_save")
        for key in _persistent_names(module):
            owner, dot, rest = key.partition(".")
            if owner == adapter:
                # The files are older than the module around DoRA's vector.
                suffix = "" if path.endswith("lora_magnitude_vector") else dot + rest
                yield public_name(place + suffix), public_name(f"{path}.{key}")
    for key, weight in model.named_parameters():
        if weight.requires_grad and id(weight) not in in_dicts:
            yield public_name(key), public_name(key)


def _dicts_of_adapters(model: nn.Module, adapters: Collection[str]) -> Iterator[tuple[str, nn.Module]]:
    """Yields the dicts with their paths. One that layers share, as with VeRA, has its shortest path."""
    seen = set[int]()
    for path, module in sorted(model.named_modules(remove_duplicate=False), key=lambda found: found[0].count(".")):
        if hasattr(type(module), "keys") and registered_names(module) <= set(adapters) and id(module) not in seen:
            seen.add(id(module))
            yield path, module


def _persistent_names(module: nn.Module) -> Iterator[str]:
    """Yields the names of the tensors in a ``state_dict``, whose hooks may communicate."""
    for path, layer in module.named_modules():
        tensors = (*layer.named_parameters(recurse=False), *layer.named_buffers(recurse=False))
        yield from (f"{path}.{key}".lstrip(".") for key, _ in tensors if key not in non_persistent_buffers(layer))


def _as_text(settings: Mapping[str, Any]) -> str:
    # The order of a set differs between processes.
    return json.dumps(settings, indent=2, sort_keys=True, default=sorted) + "\n"
