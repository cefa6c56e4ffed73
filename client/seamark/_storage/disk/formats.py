"""The rule that chooses the format of a checkpoint."""

from __future__ import annotations

from enum import Enum, auto
from typing import NamedTuple


class Format(Enum):
    """Who writes a checkpoint, and in which encoding."""

    PLAIN = auto()
    """One rank writes each model shard, as a file that ``torch.load`` reads."""
    DIVIDED = auto()
    """Each rank writes a share."""
    EMERGENCY = auto()
    """Each host's emergency checkpoint writer saves the latest snapshot."""


class Destination(NamedTuple):
    """Where a run's checkpoints go, and what the user wants of them.

    Attributes:
        is_bucket: whether they go to an object store, where ``torch.load`` can read neither format.
        is_shared: whether all hosts see the same directory.
        wants_plain: the value of ``SEAMARK_PLAIN_CHECKPOINTS``; None if it is not set.
        prefers_plain: whether the script has named the directory in its code, and so may read the checkpoints.
        is_final: whether the checkpoint is the result of a finished run.
    """

    is_bucket: bool = False
    is_shared: bool = True
    wants_plain: bool | None = None
    prefers_plain: bool = True
    is_final: bool = False


def choose_format(
    destination: Destination, *, is_large: bool, repeats_tensors: bool = False, can_hand_over: bool = False
) -> Format:
    """Returns the format of a checkpoint.

    Args:
        destination: where the checkpoint goes.
        is_large: whether a rank's state is so large that the time to write it matters.
        repeats_tensors: whether a plain checkpoint would store large tensors twice.
        can_hand_over: whether the job stops after SIGTERM, with a snapshot that outlives the ranks.
    """
    # The emergency checkpoint is the fastest, and its writer runs in any case.
    if can_hand_over and destination.is_bucket:
        return Format.EMERGENCY
    if destination.wants_plain:
        return Format.PLAIN
    if can_hand_over and is_large:
        return Format.EMERGENCY
    if not destination.is_shared:
        # The loss of any host would take a share of each checkpoint with it.
        return Format.PLAIN
    if not is_large and not repeats_tensors:
        return Format.PLAIN
    if destination.is_bucket:
        return Format.DIVIDED
    if destination.is_final:
        return Format.PLAIN
    if destination.prefers_plain and destination.wants_plain is None:
        return Format.PLAIN
    return Format.DIVIDED
