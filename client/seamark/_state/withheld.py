"""Keeps the secrets of the script out of its saved states.

A state has the name of the environment variable, argument or variable from which a secret comes. A restore takes the
value from there again, so a renewed token replaces the old one.
"""

from __future__ import annotations

import io
import os
import pickle
import sys
from collections import OrderedDict
from collections.abc import Container, Iterable
from typing import Any

from seamark._base.secret_texts import MARK, SecretTexts
from seamark._base.secret_values import SECRET_NAME, TOKEN, is_plain
from seamark._state.known_losses import note_lost
from seamark._state.schema import KEYS, PackedState

SECRETS = SecretTexts()
"""The possible secrets of this process."""
VERBATIM = frozenset(KEYS[field] for field in ("objects", "pretrained", "updated_files", "logger_curves"))
"""The entries that an export reads without the job's environment, and the contents of files."""


def note_secrets_of_job() -> None:
    """Notes the environment and the arguments. Call it before a loop, which may put its own texts there."""
    SECRETS.add_job(os.environ, list(map(str, sys.argv[1:])))


def note_secrets_of_setup(variables: Iterable[tuple[str, str]]) -> None:
    """Notes the tokens among the names and values of the setup's variables, such as one that was read from a file."""
    found = ((name, value.strip()) for name, value in variables)
    SECRETS.add({name: value for name, value in found if TOKEN.fullmatch(value.rstrip("=")) and not is_plain(value)})


def is_secret_variable(key: object, value: object) -> bool:
    """Whether a variable, attribute or item has a text, and the name of a secret."""
    return type(value) is str and type(key) is str and bool(SECRET_NAME.fullmatch(key))


def without_secrets(state: PackedState, but: Container[str] = ()) -> PackedState:
    """Returns a packed state with references in the place of secrets. The entries in ``but`` stay as they are."""
    entries = {key: value for key, value in state.items() if key not in VERBATIM and key not in but}
    return state | SECRETS.referred(entries) if _has_any(entries, SECRETS.encoded) else state


def with_secrets(state: PackedState) -> PackedState:
    """Undoes `without_secrets`."""
    entries = {key: value for key, value in state.items() if key not in VERBATIM}
    return state | resolved(entries) if _has_any(entries, [MARK.encode()]) else state


def resolved(data: Any) -> Any:
    """Returns plain data with the values of this job in the place of its references. A missing one is a known loss."""
    return SECRETS.resolved(data, lambda source: note_lost(f"a text with the value of {source}, which is missing now"))


def _has_any(data: object, texts: list[bytes]) -> bool:
    """Searches plain data in its pickle, which is many times as fast as a walk."""
    file = io.BytesIO()
    _TextPickler(file, protocol=4).dump(data)
    return any(map(file.getvalue().__contains__, texts))


class _TextPickler(pickle.Pickler):
    def reducer_override(self, value: Any) -> Any:
        """Leaves out tensors, and all else that is no plain data."""
        is_needed = value is int or value is OrderedDict or type(value) is OrderedDict
        return NotImplemented if is_needed else (int, ())
