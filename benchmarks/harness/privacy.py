"""Keeps a user's secrets and names out of a report that may become public. These rules are pure."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping

_SECRET_NAME = re.compile("TOKEN|SECRET|PASS|CREDENTIAL|AUTH|KEY", re.IGNORECASE)
_PASSWORD_IN_URL = re.compile(r"://[^/\s]*@")
_ADDRESS_OR_KEY = re.compile(
    r"""(?<![\w.]) (?!127\.) (?:\d{1,3}\.){3}\d{1,3} (?!\.?\w)                   # IPv4, but for loopback
      | (?<![\w:]) (?=[0-9a-f]{1,4}:) (?=[0-9a-f:]*::|(?:[0-9a-f]+:){7}) [0-9a-f:]{6,} (?!\w)   # IPv6
      | \b [0-9a-f]{64} \b                                                      # the secret of a job
    """,
    re.VERBOSE,
)
SHORTEST_VALUE = 8
"""Shorter values of variables, such as 1 or true, occur everywhere."""


def without_secrets(environment: Mapping[str, str]) -> dict[str, str]:
    """For the programs whose output gets into the report: what they don't have, they can't print, not even in part."""
    return {
        name: value
        for name, value in environment.items()
        if not _SECRET_NAME.search(name) and not _PASSWORD_IN_URL.search(value)
    }


def redacted(text: str, environment: Mapping[str, str], names: Iterable[str]) -> str:
    """Replaces each variable's value by its name, and hides these names, addresses, and what looks like a key."""
    variables = {value: f"${name}" for name, value in environment.items() if len(value) >= SHORTEST_VALUE}
    # The longest come first, because the path of a checkout begins with that of the home directory.
    for value in sorted(variables, key=len, reverse=True):
        text = text.replace(value, variables[value])
    for name in sorted(filter(None, names), key=len, reverse=True):
        text = re.sub(rf"(?<![^\W_]){re.escape(name)}(?![^\W_])", "HIDDEN", text)
    return _ADDRESS_OR_KEY.sub("HIDDEN", _PASSWORD_IN_URL.sub("://HIDDEN@", text))
