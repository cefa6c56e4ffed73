"""Removes passwords in addresses (``https://user:password@host``) and arguments from texts for logs and people."""

from __future__ import annotations

import re
from collections.abc import Sequence

_PASSWORD = re.compile(r"""(://[^\s/:@"']*:)[^\s/"']*@""")
_SECRET_NAME = re.compile(r"[\w.+-]*(token|secret|password|(api|access|secret)[-_]?key)", re.IGNORECASE)


def without_passwords(text: str) -> str:
    """The text with ``***`` in place of each address's password."""
    return _PASSWORD.sub(r"\1***@", text) if "://" in text else text


def without_secrets(arguments: Sequence[str]) -> list[str]:
    """A command line with ``***`` in place of passwords, and of the values of options such as ``--hub-token``."""
    shown = []
    for before, argument in zip(["", *arguments], arguments, strict=False):
        name, has_value, _ = argument.partition("=")
        if has_value and _SECRET_NAME.fullmatch(name):
            shown.append(f"{name}=***")
        elif before.startswith("-") and _SECRET_NAME.fullmatch(before) and not argument.startswith("--"):
            shown.append("***")
        else:
            shown.append(without_passwords(argument))
    return shown
