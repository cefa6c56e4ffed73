"""The daemons' logs: one line per record, as text or JSON, to stderr. supervisord writes and rotates the files."""

from __future__ import annotations

import json
import logging
import re
import sys
import time
from collections.abc import Hashable
from datetime import UTC, datetime

from seamark._base.passwords import without_passwords

UNSAFE = re.compile("[\x00-\x1f\x7f-\x9f\u061c\u200b-\u200f\u2028-\u202e\u2060-\u2069\ufeff]")
"""Characters that end a line, control a terminal, or change the direction of text."""
NEEDS_QUOTES = re.compile(r'[\s"=]|^$')
SPARING_INTERVAL = 60.0
"""Seconds between two lines about the same peer."""
SPARING_PEERS = 1_000
STANDARD = frozenset(vars(logging.makeLogRecord({}))) | {"message", "asctime", "taskName"}


class Sparing:
    """Limits the log to one line a minute about each peer, so that no peer can fill the disk."""

    def __init__(self) -> None:
        self._logged_at: dict[Hashable, float] = {}

    def due(self, peer: Hashable) -> bool:
        """Whether to log a line about this peer now."""
        now = time.monotonic()
        if now - self._logged_at.get(peer, -SPARING_INTERVAL) < SPARING_INTERVAL:
            return False
        if len(self._logged_at) >= SPARING_PEERS:
            self._logged_at.clear()
        self._logged_at[peer] = now
        return True


def configure(role: str, level: str, format: str) -> None:
    """Logs the records of this process to stderr, with the daemon's role in each line, in place of earlier handlers."""
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(JsonFormatter(role) if format == "json" else TextFormatter(role))
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(level.upper())


class TextFormatter(logging.Formatter):
    """Formats a record as one line, like ``2026-11-22T20:01:02.123Z INFO lighthouse message key=value``."""

    def __init__(self, role: str) -> None:
        super().__init__()
        self._role = role

    def format(self, record: logging.LogRecord) -> str:
        values = {name: str(value) for name, value in _values(record).items()}
        if trace := _trace(self, record):
            values["exception"] = trace
        pairs = [f"{name}={_quoted(value)}" for name, value in values.items()]
        line = " ".join([_time(record), record.levelname, self._role, record.getMessage(), *pairs])
        return _one_line(without_passwords(line))


class JsonFormatter(logging.Formatter):
    """One object per record: time, level, role, message, exception, and the record's extra values."""

    def __init__(self, role: str) -> None:
        super().__init__()
        self._role = role

    def format(self, record: logging.LogRecord) -> str:
        fixed = {"time": _time(record), "level": record.levelname, "role": self._role, "message": record.getMessage()}
        if trace := _trace(self, record):
            fixed["exception"] = trace
        values = {name: value for name, value in _values(record).items() if name not in fixed}
        return without_passwords(json.dumps(fixed | values, default=str))


def _values(record: logging.LogRecord) -> dict[str, object]:
    return {name: value for name, value in vars(record).items() if name not in STANDARD}


def _trace(formatter: logging.Formatter, record: logging.LogRecord) -> str:
    parts = [formatter.formatException(record.exc_info)] if record.exc_info and record.exc_info[0] else []
    if record.stack_info:
        parts.append(record.stack_info)
    return "\n".join(parts)


def _time(record: logging.LogRecord) -> str:
    moment = datetime.fromtimestamp(record.created, UTC)
    return moment.isoformat(timespec="milliseconds").removesuffix("+00:00") + "Z"


def _quoted(value: str) -> str:
    return '"' + value.replace('"', '\\"') + '"' if NEEDS_QUOTES.search(value) else value


def _one_line(text: str) -> str:
    return UNSAFE.sub(lambda found: found.group().encode("unicode_escape").decode(), text)
