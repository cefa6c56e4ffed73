"""``seamark.RuntimeConfig``: how a job is operated, such as checkpoints, time limits and retries."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec
from msgspec.structs import force_setattr

from seamark._base.value_checks import range_problem, shown, suggest

SCHEMA_VERSION = 1
"""The format version of ``RuntimeConfig.to_dict``.

It increases when a field is added, is renamed or changes meaning.
"""


class RuntimeConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The operational settings of a job, which ``seamark run --runtime-config`` reads from a file::

        config = seamark.RuntimeConfig(oom_retries=5, attempt_timeout=600.0)

    Durations are in seconds. Retries are in addition to the first attempt: 3 retries allow 4 attempts.

    Args:
        checkpoint_interval: the time between checkpoints, for your script to apply. It bounds the work lost in a
            failure. Young's rule of thumb is sqrt(2 × seconds for a checkpoint × mean seconds between failures).
        attempt_timeout: how long one attempt at a shard may take.
        oom_retries: the number of retries after running out of memory, each with half the batch size.
        transient_retries: the number of retries after transient failures, such as connection errors.
        timeout_retries: the number of retries after attempts that took longer than ``attempt_timeout``.
        unknown_retries: the number of retries after failures of unknown kind.
        poison_attempts: how many runs of a batch may end in ``poison_input`` before the batch is quarantined.
            Use 1 if unreadable samples are common, and more if reading is unreliable.
        poison_delay: the delay before retrying a batch that failed with ``poison_input``.
        max_delay: the longest delay before any retry, 60 at most. With 0, a retry begins at once.
        spot_poll_interval: for a script that polls for capacity after a preemption. Seamark does not use it.
        monitor_interval: for a script that polls the running job. Seamark does not use it.
        no_progress_cycles: retries in a row without a new checkpoint, of any kind, after which the shard fails.
            More retries of one kind than this have no effect.
        elastic_redistribution: whether healthy workers get the shards of lost ones.
        min_batch_size_scale: the minimum fraction of the batch size after halving. The default fits three
            ``oom_retries``.

    Raises:
        ValueError: values are out of range. The message has a line for each, with the field's name and what is allowed.
    """

    checkpoint_interval: float = 300.0
    attempt_timeout: float = 3_600.0
    oom_retries: int = 3
    transient_retries: int = 3
    timeout_retries: int = 3
    unknown_retries: int = 3
    poison_attempts: int = 2
    poison_delay: float = 1.0
    max_delay: float = 60.0
    spot_poll_interval: float = 60.0
    monitor_interval: float = 5.0
    no_progress_cycles: int = 3
    elastic_redistribution: bool = True
    min_batch_size_scale: float = 0.125

    def __post_init__(self) -> None:
        problems = [_problem(name, getattr(self, name)) for name in FIELDS]
        _refuse([problem for problem in problems if problem])
        for name, field in FIELDS.items():
            if field.type is float:
                force_setattr(self, name, float(getattr(self, name)))

    def to_dict(self) -> dict[str, Any]:
        """All fields by name, and ``schema_version``, as numbers and booleans that JSON and TOML can hold."""
        return {"schema_version": SCHEMA_VERSION, **{name: getattr(self, name) for name in FIELDS}}

    @classmethod
    def from_dict(cls, values: Mapping[str, Any]) -> RuntimeConfig:
        """Creates a `RuntimeConfig` from all or part of a ``to_dict`` result. Missing fields get their defaults.

        Args:
            values: the field values by name. ``schema_version`` may be missing.

        Raises:
            ValueError: names are unknown or values out of range; the message has a line for each.
        """
        if not isinstance(values, Mapping):
            raise ValueError(f"the runtime configuration must be a mapping of names to values, not {shown(values)}")
        version = values.get("schema_version", SCHEMA_VERSION)
        if type(version) is not int or not 1 <= version <= SCHEMA_VERSION:
            raise ValueError(
                f"schema_version: must be a whole number from 1 to {SCHEMA_VERSION}, not {shown(version)}; "
                "install the Seamark that has written it"
            )
        given = {name: value for name, value in values.items() if name != "schema_version"}
        problems = [
            _problem(name, value) if name in FIELDS else f"{shown(name)}: no such field; {suggest(str(name), FIELDS)}"
            for name, value in given.items()
        ]
        _refuse([problem for problem in problems if problem])
        return cls(**given)


FIELDS = {field.name: field for field in msgspec.structs.fields(RuntimeConfig)}
SECONDS = "a number of seconds"
COUNT = "a whole number"
LIMITS: dict[str, tuple[str, float, float]] = {
    "checkpoint_interval": (SECONDS, 0.001, 2_592_000),
    "attempt_timeout": (SECONDS, 0.001, 2_592_000),
    "oom_retries": (COUNT, 0, 1_000),
    "transient_retries": (COUNT, 0, 1_000),
    "timeout_retries": (COUNT, 0, 1_000),
    "unknown_retries": (COUNT, 0, 1_000),
    "poison_attempts": (COUNT, 1, 1_000),
    "poison_delay": (SECONDS, 0, 60),
    "max_delay": (SECONDS, 0, 60),
    "spot_poll_interval": (SECONDS, 0.001, 86_400),
    "monitor_interval": (SECONDS, 0.001, 86_400),
    "no_progress_cycles": (COUNT, 1, 1_000),
    "min_batch_size_scale": ("a number", 0.001, 1),
}
"""The unit, minimum and maximum of each numeric field. No interval may be 0, because polling needs a pause."""


def _problem(name: str, value: object) -> str:
    """Returns an error message if ``value`` is invalid for the field ``name``, or an empty string."""
    kind = FIELDS[name].type
    if kind is bool:
        return "" if isinstance(value, bool) else f"{name}: must be True or False, not {shown(value)}"
    problem = range_problem(value, *LIMITS[name], whole=kind is int)
    return f"{name}: {problem}" if problem else ""


def _refuse(problems: list[str]) -> None:
    if problems:
        raise ValueError("\n".join(problems))
