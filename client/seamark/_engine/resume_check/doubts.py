"""Finds the resumes that are wrong unless the run is noisy, and says what a second resume shows. This module is pure.

Noise gives other bits each time, whereas lost state or an edit gives the same ones. So two resumes from one state that
agree with each other, but not with the first pass, are both wrong. If they disagree, the run is noisy.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from seamark._engine.resume_check.comparison import Finding, first_proofs, verdict_of
from seamark._engine.resume_check.evidence import Subject
from seamark._engine.resume_check.losses import is_other
from seamark._protocol.messages import DIFFERS, ResumeVerdict
from seamark._storage.traces import AFTER_STEP, GRADIENTS, MACHINE, StepRecord

OF_NOISY_NORM = 0.02
"""The relative change in the norm of gradients that noise rarely causes."""

Bits = tuple[tuple[str, int], ...]
"""Digests of the losses, gradients and updates that a resume has computed, by their names."""


class Doubt(NamedTuple):
    """What a resume shows if the run is deterministic.

    Attributes:
        difference: the verdict in that case, if it is ``differs``.
        is_rarely_noise: whether that difference is one of a loss or of an update on a CPU, or a clear one of the
            gradients' norm. Last bits count only in a run that has shown itself deterministic.
        bits: empty if other kernels than those of the first pass may have computed them.
    """

    difference: ResumeVerdict | None = None
    is_rarely_noise: bool = False
    bits: Bits = ()


def doubt_of(
    findings: Mapping[int, Finding],
    ranks: int,
    resumed_from: int,
    source: str,
    edits: Sequence[str],
    *,
    was_deterministic: bool,
) -> Doubt:
    """Combines findings that presume a deterministic run. Arguments are as in `verdict_of` and ``Circumstances``."""
    pairs = [pair for _, finding in sorted(findings.items()) for pair in finding.pairs]
    if any(is_other(MACHINE, before, now) for before, now in pairs):
        return Doubt()
    # Two processes on a GPU may choose the same kernels as each other, but not as the first one. An edit is likelier.
    on_gpu = any(now.on_gpu for _, now in pairs)
    if on_gpu and not edits:
        return Doubt()
    bits: dict[str, int] = {}
    for _, now in pairs:
        for name, value in _values_of(now, (GRADIENTS, AFTER_STEP) if edits else (GRADIENTS,)):
            bits[name] = zlib.crc32(repr(value).encode(), bits.get(name, 0))
    verdict = verdict_of(findings, ranks, resumed_from, source, edits)
    _, proofs = first_proofs(findings) or (0, [])
    telling = {Subject.LOSS} if on_gpu else {Subject.LOSS, Subject.UPDATE}
    if was_deterministic:
        telling.add(Subject.LAST_BITS)
    is_rarely_noise = any(each.subject in telling for each in proofs) or any(
        _has_other_norm(before, now) for before, now in pairs if now.step == verdict.differs_at
    )
    return Doubt(verdict if verdict.outcome == DIFFERS else None, is_rarely_noise, tuple(bits.items()))


def _has_other_norm(before: StepRecord, now: StepRecord) -> bool:
    old = before.gradient_norm
    return bool(old) and not math.isclose(old, now.gradient_norm, rel_tol=OF_NOISY_NORM)


def _values_of(record: StepRecord, prefixes: tuple[str, ...]) -> Iterator[tuple[str, float]]:
    for number, loss in enumerate(record.losses):
        yield f"{record.step} loss {number}", loss
    for name, digest in record.digests.items():
        if name.startswith(prefixes):
            yield f"{record.step} {name}", digest
