"""Checks of the arguments of ``seamark.Manager``."""

from __future__ import annotations

from datetime import timedelta
from typing import get_args

from seamark._replicas.plan import Mode

HEARTBEAT_RANGE = (0.01, 1.0)
"""The allowed range of the heartbeat interval, in seconds.

By default the lighthouse declares a member lost after 5 s, so a longer interval leaves little room for missed
heartbeats.
"""
OF_THE_LIGHTHOUSE = -1.0
"""The join timeout value that selects the lighthouse's own setting."""
LONGEST_TIMEOUT = 86_400.0
"""The maximum accepted timeout, in seconds. A longer value is assumed to be a mistake."""
NAME_LIMIT = 200
"""Characters of a name in a message."""


def seconds(name: str, duration: float | timedelta) -> float:
    """Validates a timeout argument and converts it to seconds.

    Raises:
        ValueError: it is not above 0, or longer than a day.
    """
    found = duration.total_seconds() if isinstance(duration, timedelta) else float(duration)
    if not 0.0 < found <= LONGEST_TIMEOUT:
        raise ValueError(f"{name} is {found:g}: it has to be more than 0 and at most {LONGEST_TIMEOUT:g} seconds")
    return found


def join_timeout(given: float | None, quorum_timeout: float) -> float:
    """How long a quorum waits for a replica group that sends heartbeats but does not join, in seconds.

    Raises:
        ValueError: it is negative, or longer than the whole quorum may take.
    """
    if given is None:
        return OF_THE_LIGHTHOUSE
    if not given >= 0.0:
        raise ValueError(f"lighthouse_join_timeout_seconds is {given:g}: it has to be 0 or more")
    if given > quorum_timeout:
        raise ValueError(
            f"lighthouse_join_timeout_seconds={given:g} is longer than quorum_timeout={quorum_timeout:g}: "
            "every wait for a late replica group would end in a timeout"
        )
    return given


def check(
    *,
    rank: int,
    world_size: int,
    min_replica_size: int,
    has_state_dict: bool,
    has_load_state_dict: bool,
    heartbeat_interval: float,
    world_size_mode: Mode,
    max_retries: int | None,
    job: str,
    replica_id: str | None,
) -> None:
    """Check the arguments that need no conversion.

    Raises:
        ValueError: one of them can't be used; the message says which.
    """
    if not 0 <= rank < world_size:
        raise ValueError(f"rank {rank} is not in a replica group of world_size {world_size}")
    if min_replica_size < 1:
        raise ValueError(f"min_replica_size is {min_replica_size}: at least one replica group has to train")
    if has_state_dict != has_load_state_dict:
        raise ValueError("give both state_dict and load_state_dict, or neither: one returns what the other loads")
    shortest, longest = HEARTBEAT_RANGE
    if not shortest <= heartbeat_interval <= longest:
        raise ValueError(
            f"lighthouse_heartbeat_interval_seconds is {heartbeat_interval:g}: it has to be "
            f"between {shortest:g} and {longest:g}"
        )
    if world_size_mode not in get_args(Mode):
        raise ValueError(f"world_size_mode is {world_size_mode!r}: it has to be one of {', '.join(get_args(Mode))}")
    if max_retries is not None and max_retries < 0:
        raise ValueError(f"max_retries is {max_retries}: it has to be 0 or more, or None")
    for name, text in (("job", job), ("replica_id", replica_id)):
        if text is not None and not 1 <= len(text) <= NAME_LIMIT:
            raise ValueError(f"{name} has {len(text)} characters: it has to have 1 to {NAME_LIMIT}")
