"""Removes passwords in addresses (``https://user:password@host``) from texts for logs and people."""

from __future__ import annotations

import re

_PASSWORD = re.compile(r"""(://[^\s/:@"']*:)[^\s/"']*@""")


def without_passwords(text: str) -> str:
    """The text with ``***`` in place of each address's password."""
    return _PASSWORD.sub(r"\1***@", text) if "://" in text else text
