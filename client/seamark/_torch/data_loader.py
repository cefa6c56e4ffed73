"""The fetcher and the workers of a ``DataLoader``."""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import Any

from torch.utils.data._utils.fetch import _MapDatasetFetcher

from seamark._base.patching import replaced


def not_loading(dataset: object) -> AbstractContextManager[None]:
    """In this block, a loader without workers runs its sampler, but gives None for each batch of this data set."""
    fetch = _MapDatasetFetcher.fetch
    return replaced(
        _MapDatasetFetcher, fetch=lambda self, indexes: None if self.dataset is dataset else fetch(self, indexes)
    )


def has_started_workers(loader: Any) -> bool:
    """Whether a loader has persistent workers from an earlier pass."""
    return getattr(loader, "persistent_workers", False) and getattr(loader, "_iterator", None) is not None
