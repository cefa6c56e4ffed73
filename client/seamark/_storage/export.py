"""Merges the shards of a saved model and exports the full weights under their ``state_dict`` keys."""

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

import torch

from seamark._base.files import fsync, move
from seamark._checkpoint_files.marks import CheckpointError
from seamark._state.checksums import content_of
from seamark._state.resharding import copy_overlap
from seamark._state.schema import BUFFERS, OFFSETS, metadata
from seamark._storage.step_contents import StepContents
from seamark._torch.modules import public_name

STATE_DICTS, SAFETENSORS = (".pt", ".pth", ".bin"), ".safetensors"


class ShardedWeight(NamedTuple):
    """A tensor's full shape, and its saved shards with their offsets."""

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
        for state in contents.states:
            if name + BUFFERS in state:
                self._add(state, name)
        self.tied = {
            alias: key for alias, key in self.tied.items() if key in self.weights and alias not in self.weights
        }
        if not any(state.get(name) for state in contents.states):
            raise CheckpointError(
                f"the state has no parameters of {name}: all are frozen, or DeepSpeed has them in its own format"
            )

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
        if facts.get("left out") and "_Partitions" in described.get("objects", {}).values():
            raise CheckpointError(f"DeepSpeed has the trained parameters of {name} in its own format")
        self._warn(state, name, facts)

        def public(key: str) -> str:
            return public_name(key, facts.get("wrappers", ()))

        for key, piece in state[name].items():
            offset = tuple(state.get(name + OFFSETS, {}).get(key, [0] * piece.dim()))
            weight = self.weights.setdefault(public(key), ShardedWeight([0] * piece.dim(), []))
            ends = (start + length for start, length in zip(offset, piece.shape, strict=True))
            weight.shape[:] = shapes.get(f"{name}.{key}") or list(map(max, weight.shape, ends))
            weight.pieces.append((offset, piece))
        # Ranks may have other statistics. As in DDP, those of the first one count.
        for key, buffer in state[name + BUFFERS].items():
            if key not in facts.get("temporary", ()):
                self.weights.setdefault(public(key), ShardedWeight([*buffer.shape], [((0,) * buffer.dim(), buffer)]))
        self.tied |= {public(alias): public(key) for alias, key in facts.get("tied", {}).items()}

    def _warn(self, state: Mapping[str, Any], name: str, facts: Mapping[str, Any]) -> None:
        own = metadata(state)
        if count := facts.get("left out", 0) + sum(
            len(own.get("unchanged", {}).get(at, ())) for at in (name, name + BUFFERS)
        ):
            self.warnings.add(
                f"the state lacks {count} frozen tensors, which the script loads itself. Load the base model first, "
                "and then this export with strict=False"
            )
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
        weight, count = self.weights[name], 0
        whole, seen = make(weight), dict[tuple[int, ...], object]()
        for offset, piece in {(at, each.data_ptr()): (at, each) for at, each in weight.pieces if each.numel()}.values():
            with self._contents.reading(piece):
                count += 0 if offset in seen else copy_overlap(whole, [0] * whole.dim(), piece, offset)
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


def export(model: SavedModel, output: Path, shard_bytes: int, on_progress: Callable[[int], object]) -> None:
    """Exports a model to one file, or to a safetensors directory for transformers. Never overwrites a file."""
    is_one_file = output.suffix in (*STATE_DICTS, SAFETENSORS)
    folder = output.parent if is_one_file else output
    files = {output.name: list(model.weights)} if is_one_file else _shards_of(model.weights, shard_bytes)
    for path in [output] if is_one_file else output.glob(f"model*{SAFETENSORS}*"):
        if path.exists():
            raise CheckpointError(f"{path} exists: remove it, or name another output")
    folder.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=".seamark-export-", dir=folder) as scratch:
        for file, names in files.items():
            is_large = is_one_file and sum(model.weights[name].size for name in names) > shard_bytes
            tensors = dict(_whole_tensors(model, names, scratch if is_large else "", on_progress))
            _write(tensors, model.tied, Path(scratch, file))
            del tensors
        if len(files) > 1:
            size = sum(weight.size for weight in model.weights.values())
            places = {name: file for file, names in files.items() for name in names}
            index = Path(scratch, f"model{SAFETENSORS}.index.json")
            index.write_text(json.dumps({"metadata": {"total_size": size}, "weight_map": places}, indent=2))
            files[index.name] = []
        for file in files:
            fsync(Path(scratch, file))
            move(Path(scratch, file), folder / file)


def _whole_tensors(
    model: SavedModel, names: list[str], scratch: str, on_progress: Callable[[int], object]
) -> Iterator[tuple[str, torch.Tensor]]:
    """Yields the merged tensors by name. With ``scratch``, they are backed by files there to save memory."""

    def make(weight: ShardedWeight) -> torch.Tensor:
        dtype = weight.pieces[0][1].dtype
        if not scratch or not weight.size:
            return torch.empty(weight.shape, dtype=dtype)
        with tempfile.NamedTemporaryFile(dir=scratch) as file:
            os.posix_fallocate(file.fileno(), 0, weight.size)
            return torch.from_file(file.name, True, math.prod(weight.shape), dtype=dtype).view(weight.shape)

    for name in names:
        yield name, model.joined(name, make)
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


def _shards_of(weights: Mapping[str, ShardedWeight], limit: int) -> dict[str, list[str]]:
    shards, used = [list[str]()], 0
    for name, weight in weights.items():
        if shards[-1] and used + weight.size > limit:
            shards, used = [*shards, []], 0
        shards[-1].append(name)
        used += weight.size
    number = "-{:05d}" + f"-of-{len(shards):05d}" if len(shards) > 1 else ""
    return {f"model{number.format(at)}{SAFETENSORS}": names for at, names in enumerate(shards, 1)}
