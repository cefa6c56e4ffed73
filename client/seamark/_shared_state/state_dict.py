"""``call.state_dict``: small plain data that all ranks share and that survives restarts.

It is one JSON text with a version in the job's TCPStore, changed by compare-and-set. The rank that changes it reports
the new text (``on_change``), and the coordinator keeps a copy that outlives the store. A new store gets the latest text
that any rank has seen.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, MutableMapping
from typing import Any, NamedTuple

from seamark._worker.stops import fence

KEY = "seamark_state_dict"
MAX_BYTES = 65_536
ENVIRONMENT = "SEAMARK_STATE_DICT"
"""The environment variable with the latest text that the coordinator had when the worker started."""


class _Content(NamedTuple):
    version: int
    values: dict[str, Any]

    @classmethod
    def read(cls, text: str) -> _Content:
        if not text:
            return cls(0, {})
        content = json.loads(text)
        return cls(content["version"], content["values"])

    def text(self) -> str:
        return json.dumps({"version": self.version, "values": self.values}, separators=(",", ":"))


class StateDict(MutableMapping[str, Any]):
    """A mapping of strings to JSON data, 64 kB in all. Each access is a round trip to the store.

    ``known`` is the JSON document as it was when this process started. ``on_change`` gets the version and text of each
    change by this rank.
    """

    def __init__(self, known: str, on_change: Callable[[int, str], None]) -> None:
        self._known = known
        self._on_change = on_change
        self._client: Any = None
        self._store = ""

    def bind(self, client: Any, store: str) -> None:
        """Binds the mapping to a store client. If the store has restarted, writes the latest known state to it."""
        self._client = client
        if self._known and store != self._store:
            while (there := self._exchange("", "")) != self._known:
                if _Content.read(there).version >= _Content.read(self._known).version:
                    break
                self._exchange(there, self._known)
        self._store = store

    def unbind(self) -> None:
        """Forget the client, because the iteration has ended."""
        self._client = None

    def _exchange(self, expected: str, desired: str) -> str:
        if self._client is None:
            raise RuntimeError("call.state_dict can only be used within the wrapped function")
        found: bytes = self._client.compare_set(KEY, expected, desired)
        return found.decode()

    def _read(self) -> str:
        # This creates a missing key, empty. It takes one round trip, where a check and a read would take two.
        self._known = self._exchange("", "") or self._known
        return self._known

    def _change(self, change: Callable[[dict[str, Any]], None]) -> None:
        fence.check("call.state_dict is not changed")
        there = self._read()
        while True:
            content = _Content.read(there)
            change(content.values)
            made = _Content(content.version + 1, content.values)
            text = made.text()
            if len(text) > MAX_BYTES:
                raise ValueError(
                    f"call.state_dict would have {len(text)} bytes, {MAX_BYTES} are allowed: large state belongs in "
                    "a checkpoint"
                )
            found = self._exchange(there, text)
            if found == text:
                self._known = text
                self._on_change(made.version, text)
                return
            there = self._exchange("", "")

    def __getitem__(self, key: str) -> Any:
        return _Content.read(self._read()).values[key]

    def __setitem__(self, key: str, value: Any) -> None:
        try:
            same = isinstance(key, str) and json.loads(json.dumps(value, allow_nan=False)) == value
        except (TypeError, ValueError):
            same = False
        if not same:
            raise TypeError(
                f"call.state_dict[{key!r}]: a {type(value).__name__} can't be stored as JSON: use string keys, "
                "and as values strings, numbers, booleans, None, and lists and dicts of these"
            )
        self._change(lambda values: values.__setitem__(key, value))

    def __delitem__(self, key: str) -> None:
        self._change(lambda values: values.__delitem__(key))

    def __iter__(self) -> Iterator[str]:
        return iter(_Content.read(self._read()).values)

    def __len__(self) -> int:
        return len(_Content.read(self._read()).values)

    def __repr__(self) -> str:
        return f"StateDict({_Content.read(self._known).values!r})"
