"""Decides, together with the other ranks, whether to save because a host goes away."""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import torch.distributed as dist

from seamark._torch.group import total
from seamark._worker.notices import report_save
from seamark._worker.preemption import EXIT_CODE, end_at_sigterm, preempted

log = logging.getLogger("seamark")


@contextmanager
def sigterm_asks_to_save() -> Iterator[None]:
    """In this block SIGTERM does not end the process at once. ``end_if_told`` ends it."""
    preempted()
    told = False
    try:
        yield
    except SystemExit:
        told = True
        raise
    finally:
        if not told:
            end_at_sigterm()


def a_rank_has_to_end() -> bool:
    """Whether a rank has received SIGTERM: then all ranks save. All ranks call this together, between two steps."""
    mine = preempted()
    if not dist.is_initialized() or dist.get_world_size() == 1:
        return mine
    return total(int(mine)) > 0


def end_if_told(step: int) -> None:
    """End this process if it has received SIGTERM. Call it once all ranks have saved this step."""
    if preempted():
        report_save(None, step)
        log.warning("step %d: the state is saved, and this process ends, because it got SIGTERM", step)
        sys.exit(EXIT_CODE)
    # A signal that comes before the next step finds everything saved.
    end_at_sigterm()
