"""Upgrades a saved state to the form in ``_state/schema.py``.

To change that form, raise ``schema.VERSION`` and append a function to `_MIGRATIONS`. It gets one rank's whole state,
after any resharding. Its tensors may not be downloaded yet, so it can move them but not read them.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from seamark._base.aborts import RunRefused
from seamark._state.encoding import from_bytes, to_bytes
from seamark._state.schema import KEYS, VERSION, PackedState, Position, metadata

Stored = dict[str, Any]

_POSITION_FIELDS = (
    "epoch", "taken", "total", "loader", "generator",  # 0.2.0
    "states", "digests", "rank", "division", "random_numbers", "before_last",  # 0.3.0
    "draws", "is_last_unused", "counters", "passes",  # 0.4.0
    "replay_seconds",  # 0.7.0
)  # fmt: skip
"""The order of a position's fields in a state without a version. Each release has appended to it."""


class NewerState(RunRefused):
    """Aborts a job whose saved state has a later version than this release can read."""


def version_of(state: Mapping[str, Any]) -> int:
    """Returns the version of a state. Releases up to 0.7.0 have saved none, which counts as 0."""
    return metadata(state).get("version", 0)


def check_version(version: int, where: object) -> None:
    """Raises `NewerState` if a state of ``version`` in the directory ``where`` can't be upgraded."""
    if version > VERSION:
        raise NewerState(
            f"a newer release of Seamark has saved the state in {where}: it has version {version}, and this release "
            f"reads versions up to {VERSION}. Nothing was deleted. Upgrade Seamark, or start again in another directory"
        )


def upgrade(state: Any) -> Any:
    """Returns a state that has passed `check_version` in the present form. The argument is not changed."""
    # Seamark's states all have flags. A file of another program stays as it is, and the caller explains it.
    if not isinstance(state, dict) or KEYS["flags"] not in state:
        return state
    for migrate in _MIGRATIONS[version_of(state) :]:
        state = migrate(state)
    return state | {KEYS["version"]: VERSION}


# --- from releases 0.2.0 to 0.7.0, to version 1 ------------------------------------------------------------


def _to_version_1(state: PackedState) -> PackedState:
    upgrades: dict[str, Callable[[Any], Any]] = {
        " own positions": _each(_position),
        " position in the epoch": _position,
        " positions": _positions_of_ranks,
        " begin of the epoch": _moment,
        " variables": _variables,
        " levels": _each(_level),
        " loop": _loop_of_trainer,
    }
    return _with_upgraded(state, upgrades)


def _with_upgraded(stored: Stored, upgrades: Mapping[str, Callable[[Any], Any]]) -> Stored:
    """Returns a copy of ``stored`` in which each value that has an upgrade, and is not empty, has passed it."""
    return stored | {key: convert(stored[key]) for key, convert in upgrades.items() if stored.get(key)}


def _each(convert: Callable[[Any], Any]) -> Callable[[list[Any]], list[Any]]:
    return lambda items: [convert(item) for item in items]


def _in_bytes(convert: Callable[[Any], Any]) -> Callable[[bytes], bytes]:
    return lambda data: to_bytes(convert(from_bytes(data)))


def _position(stored: tuple[Any, ...]) -> tuple[Any, ...]:
    fields = dict(zip(_POSITION_FIELDS, stored, strict=False))
    taken = fields["taken"]
    # 0.2.0 saved only the loader's latest state.
    loader = fields.pop("loader")
    if loader is not None:
        fields["states"] = {taken: loader}
    # 0.3.0 saved the RNG states before the last two batches, and only if the last one was still unused.
    before_last = fields.pop("before_last", None)
    if before_last:
        fields["draws"] = {taken - 1: before_last.get("previous", {}), taken: before_last}
        fields["is_last_unused"] = True
    # 0.3.0 saved 0 for a digest that it had not computed.
    if len(stored) <= _POSITION_FIELDS.index("draws"):
        fields["digests"] = {count: digest for count, digest in fields.get("digests", {}).items() if digest}
    # 0.7.0 saved the time of a replay.
    fields.pop("replay_seconds", None)
    fields["division"] = fields.get("division") or None
    if fields.get("passes"):
        count, passes = fields["passes"]
        fields["passes"] = count, {number: _pass(each) for number, each in passes.items()}
    return tuple(Position(**fields))


def _pass(stored: Stored) -> Stored:
    # These keys and the samplers' orders came with 0.7.0.
    if "handed before" in stored:
        return stored
    unknown = dict.fromkeys(("handed before", "has ended"))
    begin = {"orders": None} | from_bytes(stored["begin"])
    return unknown | stored | {"begin": to_bytes(begin)}


def _positions_of_ranks(stored: tuple[int, list[list[Any]]]) -> tuple[int, list[list[Any]]]:
    step, ranks = stored
    return step, [[_position(each) for each in of_rank] for of_rank in ranks]


def _moment(stored: Stored) -> Stored:
    # 0.4.0 added the flags, the workers and the variables, and 0.5.0 the endless passes.
    moment: Stored = {"flags": {}, "workers": None, "variables": None, "endless passes": []} | stored
    return _with_upgraded(moment, {"variables": _in_bytes(_variables), "entry": _moment})


def _level(stored: Stored) -> Stored:
    upgrades: dict[str, Callable[[Any], Any]] = {
        "position": _position,
        "entry": _in_bytes(_moment),
        "top": _in_bytes(_moment),
        "ended": _each(_in_bytes(_level)),
        "loans": _each(lambda loan: (loan[0], _position(loan[1]))),
        "variables": _variables,
        "final variables": _variables,
    }
    return _with_upgraded(stored, upgrades)


def _variables(stored: Stored) -> Stored:
    return stored | {
        "changes": _with_gpu_numbers(stored["changes"]),
        "data": [(path, _node(node)) for path, node in stored["data"]],
        "nodes": [_node(node) for node in stored["nodes"]],
    }


def _node(stored: Any) -> Any:
    if stored and stored[0] == "iterator":
        word, source, position = stored
        return word, source, _position(position)
    return _with_gpu_numbers(stored)


def _with_gpu_numbers(stored: Any) -> Any:
    """0.4.0 saved every GPU as "cuda". That is the rank's own, for which ``gpu.place_of`` returns True."""
    if type(stored) not in (list, tuple):
        return stored
    if len(stored) == 3 and all(type(each) is str for each in stored) and stored == ("atom", "device", "cuda"):
        return "atom", "device", True
    return type(stored)(map(_with_gpu_numbers, stored))


def _loop_of_trainer(stored: tuple[bool, Stored]) -> tuple[bool, Stored]:
    has_ended, loop = stored
    is_of_lightning = "loaders" in loop and "hyperparameters" in loop
    is_of_transformers = "skipped" in loop and "history" in loop
    if is_of_lightning:
        loop = {"batch size": None, "first progress": None, "first hyperparameters": loop["hyperparameters"]} | loop
        # Only 0.3.0 has saved "has_workers", because its states lack the workers themselves.
        loop["loaders"] = {"resting": {}, "has_workers": None} | loop["loaders"]
    elif is_of_transformers:
        loop = {"batch size": None, "ranks": None, "seconds": 0.0} | loop
    return has_ended, loop


_MIGRATIONS: tuple[Callable[[PackedState], PackedState], ...] = (_to_version_1,)
"""The function at index N upgrades a state of version N."""
