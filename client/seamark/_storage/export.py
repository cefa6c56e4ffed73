"""Merges the shards of a saved model and exports the full weights to the files of an `ExportPlan`."""

from __future__ import annotations

import contextlib
import json
import math
import os
import stat
import tempfile
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import torch

from seamark._base.files import fsync, move
from seamark._checkpoint_files.marks import CheckpointError
from seamark._state.checksums import content_of
from seamark._state.pretrained import Pretrained
from seamark._state.resharding import copy_overlap
from seamark._state.schema import BUFFERS, OFFSETS, FlatPiece, metadata
from seamark._state.subclasses import by_owner
from seamark._storage.export_plan import SAFETENSORS, STATE_DICTS, ExportPlan, ModelOutline
from seamark._storage.step_contents import StepContents
from seamark._torch.modules import public_name


class ShardedWeight(NamedTuple):
    """A tensor's full shape, and its saved shards with their offsets. A flat shard has one in the flattened tensor."""

    shape: list[int]
    pieces: list[tuple[tuple[int, ...], torch.Tensor]]

    @property
    def size(self) -> int:
        """The size of the full tensor in bytes."""
        return math.prod(self.shape) * int(self.pieces[0][1].itemsize)


def models_in(contents: StepContents) -> list[str]:
    """Returns the names of the models in a checkpoint, as the script named them."""
    keys = (key for state in contents.states if isinstance(state, dict) for key in state)
    return list(dict.fromkeys(key.removesuffix(BUFFERS) for key in map(str, keys) if key.endswith(BUFFERS)))


class SavedModel:
    """One model in a checkpoint.

    Attributes:
        weights: its parameters and persistent buffers.
        tied: maps each alias of a tied weight to its key in ``weights``.
        warnings: what the export lacks.

    Raises:
        CheckpointError: the model's shards can't be merged.
    """

    def __init__(self, contents: StepContents, name: str) -> None:
        self._contents, self.tied, self.warnings = contents, dict[str, str](), set[str]()
        self.weights: dict[str, ShardedWeight] = {}
        self._left_out = 0
        self._unverified: list[torch.Tensor] = []
        """The flat partitions. Their checksums cover no single piece."""
        self._pretrained: Pretrained | None = None
        for state in contents.states:
            if name + BUFFERS in state:
                self._add(state, name)
        self.tied = {
            alias: key for alias, key in self.tied.items() if key in self.weights and alias not in self.weights
        }
        if not self._unverified and not any(state.get(name) for state in contents.states):
            raise CheckpointError(f"the state has no parameters of {name}: all are frozen")

    @property
    def outline(self) -> ModelOutline:
        """What decides the files of an export."""
        sizes = {name: weight.size for name, weight in self.weights.items()}
        return ModelOutline(sizes, self.tied, self._left_out, self._pretrained)

    def _add(self, state: Mapping[str, Any], name: str) -> None:
        own = metadata(state)
        described = json.loads(own.get("objects", "{}"))
        facts, shapes = described.get("models", {}).get(name, {}), described.get("parameters", {})
        if facts.get("sharded buffers"):
            raise CheckpointError(
                f"{name} has sharded buffers, which can't be merged because their offsets were not saved"
            )
        if facts.get("flattened"):
            raise CheckpointError(f"FSDP1 has flattened the parameters of {name}. Resume the script, and save there")
        is_placed = any(each.get("partitions") for each in described.get("models", {}).values())
        if facts.get("left out") and "_Partitions" in described.get("objects", {}).values() and not is_placed:
            raise CheckpointError(f"DeepSpeed has the trained parameters of {name} in its own format")
        self._warn(state, name, facts)

        def public(key: str) -> str:
            return public_name(key, facts.get("wrappers", ()))

        saved = by_owner(state[name]), by_owner(state[name + BUFFERS])
        weights, buffers = (_without_quantized(table, facts.get("quantized", {})) for table in saved)
        for key, piece in weights.items():
            offset = tuple(state.get(name + OFFSETS, {}).get(key, [0] * piece.dim()))
            weight = self.weights.setdefault(public(key), ShardedWeight([0] * piece.dim(), []))
            ends = (start + length for start, length in zip(offset, piece.shape, strict=True))
            weight.shape[:] = shapes.get(f"{name}.{key}") or list(map(max, weight.shape, ends))
            weight.pieces.append((offset, piece))
        flat = sum(self._add_partitions(state[optimizer], public) for optimizer in facts.get("partitions", ()))
        # Ranks may have other statistics. As in DDP, those of the first one count.
        for key, buffer in buffers.items():
            if key not in facts.get("temporary", ()):
                self.weights.setdefault(public(key), ShardedWeight([*buffer.shape], [((0,) * buffer.dim(), buffer)]))
        self.tied |= {public(alias): public(key) for alias, key in facts.get("tied", {}).items()}
        unchanged = sum(len(own.get("unchanged", {}).get(at, ())) for at in (name, name + BUFFERS))
        quantized = sum(map(len, saved)) - len(weights) - len(buffers)
        self._left_out = max(self._left_out, facts.get("left out", 0) - flat + unchanged + quantized)
        if pretrained := msgspec.json.decode(own.get("pretrained", "{}"), type=dict[str, Pretrained]).get(name):
            self._pretrained = msgspec.structs.replace(pretrained, prefix=public(pretrained.prefix))

    def _add_partitions(self, optimizer: Mapping[str, Any], public: Callable[[str], str]) -> int:
        """Adds the pieces in the state of a rank's ZeRO optimizer, and returns their number."""
        pieces = msgspec.json.decode(optimizer["pieces"], type=dict[str, FlatPiece])
        self._unverified += optimizer["weights"]
        for key, piece in pieces.items():
            partition = optimizer["weights"][piece.partition]
            part = partition.view(-1).narrow(0, piece.start, piece.length) if piece.length else partition.new_empty(0)
            self.weights.setdefault(public(key), ShardedWeight(piece.shape, [])).pieces.append(((piece.offset,), part))
        return len(pieces)

    def _warn(self, state: Mapping[str, Any], name: str, facts: Mapping[str, Any]) -> None:
        own = metadata(state)
        if not facts:
            self.warnings.add(
                "this state does not say which weights are tied or frozen: load the export with strict=False"
            )
        if any(str(key).startswith(f"{name}.") and key.endswith("_extra_state") for key in state):
            self.warnings.add("the export lacks the extra state of modules, which is not a tensor")
        if any(node[0] == "tensor" and node[4] for node in own.get("variables", {}).get("nodes", ())):
            self.warnings.add("the export lacks the trained tensors that the script has made inside of its loop")

    def joined(self, name: str, make: Callable[[ShardedWeight], torch.Tensor]) -> torch.Tensor:
        """Merges the shards of weight ``name`` into a tensor allocated by ``make``.

        Raises a CheckpointError unless the shards cover the tensor exactly.
        """
        while self._unverified:
            with self._contents.reading(self._unverified.pop()):
                pass
        weight, count = self.weights[name], 0
        whole, seen = make(weight), dict[tuple[int, ...], object]()
        for offset, piece in {(at, each.data_ptr()): (at, each) for at, each in weight.pieces if each.numel()}.values():
            into = whole if piece.dim() == whole.dim() else whole.view(-1)
            with self._contents.reading(piece):
                count += 0 if offset in seen else copy_overlap(into, [0] * into.dim(), piece, offset)
                if seen.setdefault(offset, content := content_of(piece)) != content:
                    raise CheckpointError(
                        f"the ranks have different values of {name}, and no device mesh says how these fit together, "
                        "as with Megatron, experts or pipeline stages of equal names. Resume the script, and save there"
                    )
        if count != whole.numel():
            raise CheckpointError(
                f"the shards of {name} have {count} elements, but the whole tensor has {whole.numel()}"
            )
        return whole


def _without_quantized(
    table: Mapping[str, Mapping[str, torch.Tensor]], is_trained: Mapping[str, bool]
) -> dict[str, torch.Tensor]:
    """Returns the tensors whose values one saved part has. ``is_trained`` has the names of the quantized ones."""
    plain = {key: parts[""] for key, parts in table.items() if "" in parts and key not in is_trained}
    for key in table:
        if key not in plain and is_trained.get(key, True):
            raise CheckpointError(
                f"{key} is quantized, and only its library can compute its values. Resume the script, and save there"
            )
    return plain


def export(model: SavedModel, plan: ExportPlan, shard_bytes: int, on_progress: Callable[[int], object]) -> None:
    """Writes the files of ``plan``. Never overwrites a file, and warns in ``model`` if a configuration was there."""
    folder = plan.folder
    # A loader would mix these with the new files.
    other_shards = folder.glob(f"model*{SAFETENSORS}*") if plan.is_folder else ()
    for path in (*(folder / file for file in plan.weights), *other_shards):
        if path.exists():
            raise CheckpointError(f"{path} exists: remove it, or name another output")
    folder.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=".seamark-export-", dir=folder) as scratch:
        staged = {file: Path(scratch, f"{at}{Path(file).suffix}") for at, file in enumerate(plan.weights | plan.texts)}
        for file, names in plan.weights.items():
            is_large = sum(model.weights[name].size for name in names.values()) > shard_bytes
            tensors = dict(_whole_tensors(model, names, scratch if is_large else "", on_progress))
            _write(tensors, plan.tied, staged[file])
            del tensors
        for file, text in plan.texts.items():
            staged[file].write_text(text, encoding="utf-8")
        for file, path in staged.items():
            if not (target := folder / file).exists():
                target.parent.mkdir(parents=True, exist_ok=True)
                fsync(path)
                move(path, target)
            elif target.read_bytes() != path.read_bytes():
                model.warnings.add(f"{target} was there and is kept, but the run has another one")


def _whole_tensors(
    model: SavedModel, names: Mapping[str, str], scratch: str, on_progress: Callable[[int], object]
) -> Iterator[tuple[str, torch.Tensor]]:
    """Yields the merged tensors by their keys in ``names``. With ``scratch``, files there back them to save memory."""

    def make(weight: ShardedWeight) -> torch.Tensor:
        dtype = weight.pieces[0][1].dtype
        if not scratch or not weight.size:
            return torch.empty(weight.shape, dtype=dtype)
        with tempfile.NamedTemporaryFile(dir=scratch) as file:
            os.posix_fallocate(file.fileno(), 0, weight.size)
            return torch.from_file(file.name, True, math.prod(weight.shape), dtype=dtype).view(weight.shape)

    for key, name in names.items():
        yield key, model.joined(name, make)
        on_progress(model.weights[name].size)


def _write(tensors: dict[str, torch.Tensor], tied: Mapping[str, str], path: Path) -> None:
    if path.suffix in STATE_DICTS:
        torch.save(tensors | {alias: tensors[name] for alias, name in tied.items()}, path)
        return
    # Imported only here: it is optional.
    from safetensors.torch import save_file

    # safetensors renames a private temporary file. A new file shows the mode that the user's umask gives.
    path.touch()
    mode = stat.S_IMODE(path.stat().st_mode)
    # The format can't share memory, so tied weights are stored once, as ``save_model`` and transformers do.
    save_file(tensors, path, {**{alias: name for alias, name in tied.items() if name in tensors}, "format": "pt"})
    # Some mounts have no modes.
    with contextlib.suppress(OSError):
        path.chmod(mode)
