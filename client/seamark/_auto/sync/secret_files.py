"""Recognizes the files that may hold secrets, by their names and by their contents. This module is pure."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Mapping, Sequence

from seamark._base import secret_values
from seamark._base.secret_values import SHORTEST_SECRET, TOKEN, is_plain, named_values

NAMES = re.compile(
    r"\.(env(\..*)?|envrc|netrc|ssh|aws|azure|gnupg|kube|docker|config|git-credentials|pypirc|pgpass|s3cfg|boto)"
    r"|.*\.(pem|key|p12|pfx|env)|id_(rsa|dsa|ecdsa|ed25519).*|(.*[-_.])?(credentials|secrets?)(\.(json|ya?ml|toml|txt))?"
    r"|kaggle\.json|service[-_]account.*\.json",
    re.DOTALL,
)
NAMES_OF_FILES = ("token", "stored_tokens")
"""Where Hugging Face keeps a login. A folder of such a name is rather that of an experiment."""
LABELLED = re.compile(
    rf"""(?:(?:key|token|secret|password|sig|signature|bearer)[ "':=]+|://[^/:@]*:(?=[^/]*@))({TOKEN.pattern})""",
    re.IGNORECASE,
)
"""A secret inside a value, such as a header, an address or JSON."""
PRIVATE_KEY = re.compile(rb"-----BEGIN [A-Z0-9 ]*PRIVATE KEY")
LARGEST_TEXT = 1 << 20
"""The size up to which a file's content is searched."""


def has_secret_name(name: str, *, is_folder: bool) -> bool:
    """Whether a file or folder has one of the usual names for secrets."""
    return bool(NAMES.fullmatch(name)) or (not is_folder and name in NAMES_OF_FILES)


def values_in(environ: Mapping[str, str], arguments: Sequence[str] = ()) -> list[str]:
    """Returns the values that a job's variables and arguments call secret, as ``--hub-token`` or ``Bearer`` does.

    The other values that are not plain don't count, because outputs often have the name of a model or a run.
    """
    values = set[str]()
    for name, value in named_values(environ, arguments):
        values.update(token for token in LABELLED.findall(value) if not is_plain(token))
        if secret_values.has_secret_name(name, value):
            values.add(value)
    # A number is a count of tokens, a path only says where a secret is, and a tokenizer's own tokens have brackets.
    return sorted(
        each for each in values if len(each) >= SHORTEST_SECRET and not each.isdecimal() and each[0] not in "/-<["
    )


def reveals_secret(content: bytes, values: Iterable[str]) -> bool:
    """Whether the content of a file is small, and has a private key or one of the secret ``values``."""
    if len(content) > LARGEST_TEXT:
        return False
    if b"\0" in content:
        # A password that is a word may also be in a vocabulary or a checkpoint.
        values = (value for value in values if not is_plain(value))
    return bool(PRIVATE_KEY.search(content)) or any(os.fsencode(value) in content for value in values)
