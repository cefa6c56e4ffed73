"""Replaces the possible secrets in plain data with the names of their sources, and those names with the present values.

A *reference* is part of a stored format: in a text or in bytes, it is ``NUL seamark:SOURCE NUL`` without the spaces.
"""

from __future__ import annotations

import contextlib
import copy
import os
import pickle
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from seamark._base.secret_values import HIDDEN, possible_secrets, values_by_source

MARK = "\0seamark:"
_REFERENCE = re.compile(f"{MARK}([^\0]+)\0")


class SecretTexts:
    """The possible secrets of a job.

    Attributes:
        encoded: their bytes, for a quick search in serialized data.
    """

    def __init__(self) -> None:
        self.encoded: list[bytes] = []
        self._values: dict[str, str] = {}
        self._secret_sources: dict[str, None] = {}
        self._in_paths: set[str] = set()
        self._sources: dict[str, str] = {}
        self._pattern = re.compile("(?!)")

    def add_job(self, environ: Mapping[str, str], arguments: Sequence[str]) -> None:
        """Adds the possible secrets among environment variables and arguments."""
        self._values |= values_by_source(environ, arguments)
        self.add(possible_secrets(environ, arguments))

    def add(self, secrets: Mapping[str, str]) -> None:
        """Adds secrets by the names of their sources."""
        self._values |= secrets
        self._secret_sources |= dict.fromkeys(secrets)
        self._index()

    def referred(self, data: Any) -> Any:
        """Returns ``data`` with a reference in the place of each secret. What has none is not copied."""
        return _with_texts(data, lambda text: self._pattern.sub(self._reference_for, text))

    def resolved(self, data: Any, on_missing: Callable[[str], object]) -> Any:
        """Undoes `referred`. ``on_missing`` gets each source that this job does not have."""

        def value_of(reference: re.Match[str]) -> str:
            if reference[1] not in self._values:
                on_missing(reference[1])
            return self._values.get(reference[1], HIDDEN)

        return _with_texts(data, lambda text: _REFERENCE.sub(value_of, text))

    def masked(self, data: Any) -> Any:
        """Returns ``data`` with `HIDDEN` in the place of each secret, for data that only people read."""
        return _with_texts(data, lambda text: self._pattern.sub(HIDDEN, text))

    def _reference_for(self, found: re.Match[str]) -> str:
        value = found[0]
        path = found.string[: found.end()] + found.string[found.end() :].partition("/")[0]
        if value in self._sources and (os.path.lexists(value) or os.path.lexists(path)):
            # A file's name is no secret, and the file keeps it if the next job has another value.
            self._in_paths.add(value)
            self._index()
        return f"{MARK}{self._sources[value]}\0" if value in self._sources else value

    def _index(self) -> None:
        pairs = ((self._values[source], source) for source in reversed(self._secret_sources))
        self._sources = {value: source for value, source in pairs if value and value not in self._in_paths}
        longest_first = sorted(self._sources, key=len, reverse=True)
        self._pattern = re.compile("|".join(map(re.escape, longest_first)) or "(?!)")
        self.encoded = [value.encode(errors="surrogatepass") for value in longest_first]


def _with_texts(data: Any, change: Callable[[str], str]) -> Any:
    """Applies ``change`` to each text in plain data, and returns ``data`` itself if none differs."""
    if isinstance(data, str):
        return data if (text := change(data)) == data else text
    # A text of another length would break a pickle. Seamark's own have their references already.
    if type(data) is bytes and not data.startswith(pickle.PROTO):
        with contextlib.suppress(UnicodeEncodeError):
            changed = change(data.decode(errors="surrogateescape")).encode(errors="surrogateescape")
            return data if changed == data else changed
    if not isinstance(data, dict | list | tuple | set | frozenset):
        return data
    before = list(data.items() if isinstance(data, dict) else data)
    after = [_with_texts(member, change) for member in before]
    if list(map(id, before)) == list(map(id, after)):
        return data
    if not isinstance(data, dict):
        return next(kind for kind in (list, tuple, set, frozenset) if isinstance(data, kind))(after)
    # The copy keeps the class, and the attributes of a state dict.
    mapping = copy.copy(data)
    mapping.clear()
    mapping.update(after)
    return mapping
