"""Describes a job's slowdown and its straggler rank."""

from __future__ import annotations

from seamark._base.shell import seamark_command
from seamark._protocol.messages import Slowness
from seamarkd.views.text import date_and_time


def step_time(seconds: float) -> str:
    """Formats a step duration, for example ``8.4 ms``, ``310 ms`` or ``2.35 s``."""
    if seconds >= 0.9995:
        return f"{seconds:.2f} s"
    return f"{seconds * 1e3:.{int(seconds < 0.01)}f} ms"


def has_changed(found: Slowness) -> bool:
    """Whether the job or its straggler became slower. A rank that was slower from the start is often normal."""
    return found.since >= 0 or found.usually_computes > 0


def describe_slowness(found: Slowness) -> str:
    """Describes a slowdown or a straggler, with a likely cause or fix if one is known."""
    parts = []
    if found.since >= 0:
        since = date_and_time(found.since, seconds=True)
        parts.append(f"slower since {since}: a step takes {step_time(found.step)}, not {step_time(found.usual_step)}")
    if found.rank < 0:
        return f"{parts[0]}; no single rank is the cause" if parts else ""
    before = f" (before: {step_time(found.usually_computes)})" if found.usually_computes else ""
    parts.append(
        f"the others wait for rank {found.rank} on {found.node}, which computes for {step_time(found.computes)} of a "
        f"step{before}, while the others compute for {step_time(found.others_compute)}"
    )
    if found.host_is_suspect:
        parts.append(f"its host may be the cause: {seamark_command('drain', found.node)} moves the job")
    elif not found.usually_computes:
        parts.append("uneven batches or pipeline stages are the usual cause")
    return "; ".join(parts)
