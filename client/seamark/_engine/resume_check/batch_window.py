"""Sums up the batches that each loader gives between the begin of a step and that of the next. This module is pure."""

from __future__ import annotations

import zlib

FROM_ITS_BEGIN = " from its begin"
"""Ends the name of the batches since a loader has begun a pass."""

Digests = dict[str, dict[int, int]]
"""For each loader, the digests of its first batches in a step, by their count."""


class BatchWindow:
    """The running digests of one step's batches. They include those of an evaluation after the step.

    Args:
        is_whole: False if a new pass has opened the window later than at the begin of the step. The batches of
            earlier passes are then left out, because some of them are missing.

    Attributes:
        digests: as ``StepRecord.batches``. It is replaced instead of changed, so another thread may read it.
        indices: as ``StepRecord.indices``, and replaced in the same way.
    """

    def __init__(self, step: int, *, is_whole: bool) -> None:
        self.step, self._is_whole = step, is_whole
        self.digests: Digests = {}
        self.indices: Digests = {}

    def add(self, loader: str, number: int, digest: int, indices: int | None = None) -> int:
        """Adds the batch with this ``number`` in its pass. Returns how many batches of that loader are covered.

        ``digest`` stands for its contents, and ``indices`` for the indices of its samples, if these are known.
        """
        names = [loader] if self._is_whole else []
        if number == 1 or loader + FROM_ITS_BEGIN in self.digests:
            names.append(loader + FROM_ITS_BEGIN)
        for name in names:
            known = self.indices.get(name, {})
            # After a batch with unknown indices, the counts would no longer fit.
            if indices is not None and known.keys() == self.digests.get(name, {}).keys():
                self.indices = self.indices | {name: _extended(known, indices)}
        extended = {name: _extended(self.digests.get(name, {}), digest) for name in names}
        self.digests = self.digests | extended
        return max(map(max, extended.values()), default=0)


def loader_of(name: str) -> str:
    """Returns the loader to which a key of `Digests` belongs."""
    return name.removesuffix(FROM_ITS_BEGIN)


def used_loaders(digests: Digests) -> set[str]:
    """Returns the loaders that have given a batch in a step."""
    return set(map(loader_of, digests))


def begun_loaders(digests: Digests) -> set[str]:
    """Returns the loaders that have begun a pass in a step."""
    return {loader_of(name) for name in digests if name.endswith(FROM_ITS_BEGIN)}


def is_milestone(count: int) -> bool:
    """Returns whether the digest of the first ``count`` batches is kept when more follow."""
    return count.bit_count() == 1


def _extended(digests: dict[int, int], digest: int) -> dict[int, int]:
    count = max(digests, default=0)
    # A failure may cut an evaluation short, and its first batches can still be compared.
    kept = {each: digests[each] for each in digests if is_milestone(each)}
    kept[count + 1] = zlib.crc32(b"%d" % digest, digests.get(count, 0))
    return kept
