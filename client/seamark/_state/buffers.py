"""The buffers of models, such as the statistics of BatchNorm, which a forward pass changes before the commit.

A copy of the last committed step is kept, and restored after a fault. Changes are found by comparing with this copy.
A tensor's version counter is not enough: it misses assignments, writes to ``.data``, and the kernels of BatchNorm.

Before the vote, all ranks take the changed buffers of rank 0. DDP does so only at the next forward pass, which is too
late if rank 0 dies.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Mapping

import torch
from torch import nn

from seamark._state.encoding import CARRIERS, pack
from seamark._state.subclasses import by_owner, load_parts, with_parts
from seamark._state.transfer import broadcast
from seamark._torch.group import gather
from seamark._torch.modules import non_persistent_buffers, own_buffers
from seamark._torch.tensors import is_wrapper

Key = tuple[str, str]
"""The name of a model, and the name of a buffer in it."""


class Buffers:
    """Tracks, synchronizes and restores the buffers of the given models.

    A buffer that is not persistent and appears later or changes its size is a cache, as in rotary embeddings. It is
    left alone. Without ``keeps_values`` there is no copy, and so no `put_back`: only shapes and dtypes are kept.
    """

    def __init__(self, models: Mapping[str, nn.Module], *, keeps_values: bool = True) -> None:
        self._models, self._keeps_values = models, keeps_values
        self._modules = {
            (name, path): module for name, model in models.items() for path, module in model.named_modules()
        }
        self._committed = {key: self._copy(buffer) for key, buffer in self._all().items()}
        self._shared: dict[Key, tuple[torch.Size, torch.dtype]] = {}
        """The shape and dtype of each buffer that rank 0 broadcasts in every step. Identical on all ranks."""
        # Raises a TypeError that names a buffer which can't be sent.
        pack({name: self.packed(name) if keeps_values else self.present(name) for name in models})

    def keep(self) -> None:
        """Records the current buffer values as committed, copying only changed and broadcast buffers."""
        current = self._current()
        for key in sorted({*self._changed(current, but=self._shared), *self._shared}):
            if key in current:
                self._committed[key] = self._copy(current[key])
            elif self._is_persistent(key):
                self._committed.pop(key, None)

    def put_back(self) -> None:
        """Restores the buffers to their values at the last committed step."""
        # A new process does not know them.
        self._shared = {}
        for key in self._changed(self._current()):
            self._set(key, self._committed.get(key))

    def packed(self, model: str) -> dict[str, torch.Tensor]:
        """The committed buffers of a model, by name."""
        return {key: value for (name, key), value in self._committed.items() if name == model}

    def present(self, model: str) -> dict[str, torch.Tensor]:
        """The buffers of a model as they are now, by name."""
        return with_parts({key: buffer for (name, key), buffer in self._current().items() if name == model})

    def named(self) -> dict[str, torch.Tensor]:
        """The buffers as they are now, by their full names."""
        return {".".join(key): buffer for key, buffer in self._current().items()}

    def load(self, model: str, packed: Mapping[str, torch.Tensor]) -> None:
        """Loads saved buffers into ``model`` and records them as committed."""
        saved = by_owner(packed)
        for name in self.packed(model).keys() - saved.keys():
            if self._is_persistent((model, name)):
                self._set((model, name), None)
        present = self._all()
        for name, parts in saved.items():
            if is_wrapper(buffer := present.get((model, name))):
                load_parts(buffer, parts)
            elif not self._is_cache((model, name), parts[""]):
                self._set((model, name), parts[""])
        self.keep()

    def share(self) -> bool:
        """Broadcasts the buffers that are known to change from rank 0. Must be called on all ranks.

        Returns:
            Whether no other buffer changed on this rank. If any rank gets False, all ranks must call
                `share_new_changes`.
        """
        current = self._current()
        fitting = {key for key, layout in self._shared.items() if key in current and _layout(current[key]) == layout}
        if self._shared:
            # The message has the same size on all ranks, also if a buffer has changed its size on some of them.
            broadcast([current[key].detach() if key in fitting else self._zeros(key) for key in self._shared])
        return len(fitting) == len(self._shared) and not self._changed(current, but=fitting)

    def share_new_changes(self) -> None:
        """Agrees with all ranks on the buffers that change, and takes them from rank 0."""
        current = self._current()
        told = gather((self._changed(current), {key: _layout(buffer) for key, buffer in current.items()}))
        changed, layouts = zip(*told, strict=True)
        keys, self._shared = sorted({*self._shared, *itertools.chain(*changed)}), {}
        for key in keys:
            if not self._is_persistent(key) and not all(key in rank for rank in layouts):
                # On some ranks it has become a cache. The others may have got zeros in its place.
                if key in current:
                    self._set(key, self._committed[key])
            elif key not in layouts[0]:
                self._set(key, None)
            else:
                self._shared[key] = layouts[0][key]
                if key not in current or _layout(current[key]) != self._shared[key]:
                    self._set(key, self._zeros(key))
        self.share()

    def _copy(self, buffer: torch.Tensor) -> torch.Tensor:
        if self._keeps_values:
            return buffer.detach().clone()
        return torch.empty(buffer.shape, dtype=buffer.dtype, device="meta")

    def _all(self) -> dict[Key, torch.Tensor]:
        return {
            (model, f"{path}.{name}" if path else name): buffer
            for (model, path), module in self._modules.items()
            for name, buffer in own_buffers(module).items()
            if buffer is not None
        }

    def _current(self) -> dict[Key, torch.Tensor]:
        return {key: buffer for key, buffer in self._all().items() if not self._is_cache(key, buffer)}

    def _changed(self, current: Mapping[Key, torch.Tensor], but: Iterable[Key] = ()) -> list[Key]:
        removed = [key for key in self._committed.keys() - current.keys() if self._is_persistent(key)]
        return removed + [key for key in current.keys() - but if self._differs(key, current[key])]

    def _differs(self, key: Key, buffer: torch.Tensor) -> bool:
        kept = self._committed.get(key)
        if kept is None or not self._keeps_values or _layout(kept) != _layout(buffer):
            return True
        if kept.device != buffer.device:  # the script has moved the model
            kept = self._committed[key] = kept.to(buffer.device)
        # As integers, because NaN is not equal to itself.
        bits = CARRIERS[kept.itemsize]
        return not torch.equal(kept.view(bits), buffer.detach().view(bits))

    def _is_cache(self, key: Key, buffer: torch.Tensor) -> bool:
        kept = self._committed.get(key)
        fits = kept is not None and (_layout(kept) == _layout(buffer) or self._is_cast(kept, buffer))
        return not fits and not self._is_persistent(key)

    def _is_cast(self, first: torch.Tensor, second: torch.Tensor) -> bool:
        """Whether two tensors may be one buffer of a snapshot, before and after FSDP1's first forward pass casts it."""
        are_floats = all(type(each) is torch.Tensor and each.is_floating_point() for each in (first, second))
        return are_floats and first.shape == second.shape and not self._keeps_values

    def _is_persistent(self, key: Key) -> bool:
        module, name = self._owner(key)
        return name not in non_persistent_buffers(module)

    def _owner(self, key: Key) -> tuple[nn.Module, str]:
        path, _, name = key[1].rpartition(".")
        return self._modules[key[0], path], name

    def _set(self, key: Key, value: torch.Tensor | None) -> None:
        module, name = self._owner(key)
        buffer = own_buffers(module).get(name)
        if value is not None and buffer is not None and _layout(value) == _layout(buffer):
            buffer.detach().copy_(value)
        elif value is not None and buffer is not None and self._is_cast(buffer, value):
            buffer.data = value.to(buffer.device, copy=True)
        else:
            own_buffers(module)[name] = None if value is None else value.to(self._device(key), copy=True)

    def _zeros(self, key: Key) -> torch.Tensor:
        shape, dtype = self._shared[key]
        return torch.zeros(shape, dtype=dtype, device=self._device(key))

    def _device(self, key: Key) -> torch.device:
        """The device of a buffer, or that of its model if there is no such buffer."""
        module, name = self._owner(key)
        tensors = itertools.chain([own_buffers(module).get(name)], self._models[key[0]].parameters())
        return next((tensor.device for tensor in tensors if tensor is not None), torch.device("cpu"))


def _layout(tensor: torch.Tensor) -> tuple[torch.Size, torch.dtype]:
    return tensor.shape, tensor.dtype
