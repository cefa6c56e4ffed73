"""Sums up the batches that each loader gives between the begin of a step and that of the next. This module is pure."""

from __future__ import annotations

import zlib

FROM_ITS_BEGIN = " from its begin"
"""Ends the name of the batches since a loader has begun a pass."""


class BatchWindow:
    """The running digests of one step's batches. They include those of an evaluation after the step.

    Args:
        is_whole: False if a new pass has opened the window later than at the begin of the step. The batches of
            earlier passes are then left out, because some of them are missing.

    Attributes:
        digests: as ``StepRecord.batches``. It is replaced instead of changed, so another thread may read it.
    """

    def __init__(self, step: int, *, is_whole: bool) -> None:
        self.step, self._is_whole = step, is_whole
        self.digests: dict[str, dict[int, int]] = {}

    def add(self, loader: str, number: int, digest: int) -> int:
        """Adds the batch with this ``number`` in its pass. Returns how many batches of that loader are covered."""
        names = [loader] if self._is_whole else []
        if number == 1 or loader + FROM_ITS_BEGIN in self.digests:
            names.append(loader + FROM_ITS_BEGIN)
        extended = {name: _extended(self.digests.get(name, {}), digest) for name in names}
        self.digests = self.digests | extended
        return max(map(max, extended.values()), default=0)


def is_milestone(count: int) -> bool:
    """Returns whether the digest of the first ``count`` batches is kept when more follow."""
    return count.bit_count() == 1


def _extended(digests: dict[int, int], digest: int) -> dict[int, int]:
    count = max(digests, default=0)
    # A failure may cut an evaluation short, and its first batches can still be compared.
    kept = {each: digests[each] for each in digests if is_milestone(each)}
    kept[count + 1] = zlib.crc32(b"%d" % digest, digests.get(count, 0))
    return kept
