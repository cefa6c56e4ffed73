"""Recognizes the files that may hold secrets, by their names and by their contents. This module is pure."""

from __future__ import annotations

import itertools
import os
import re
from collections.abc import Iterable, Mapping, Sequence

NAMES = re.compile(
    r"\.(env(\..*)?|envrc|netrc|ssh|aws|azure|gnupg|kube|docker|config|git-credentials|pypirc|pgpass|s3cfg|boto)"
    r"|.*\.(pem|key|p12|pfx|env)|id_(rsa|dsa|ecdsa|ed25519).*|(.*[-_.])?(credentials|secrets?)(\.(json|ya?ml|toml|txt))?"
    r"|kaggle\.json|service[-_]account.*\.json",
    re.DOTALL,
)
NAMES_OF_FILES = ("token", "stored_tokens")
"""Where Hugging Face keeps a login. A folder of such a name is rather that of an experiment."""
SECRET_NAME = re.compile(r"(.*[-_])?((api)?key|token|pass(word|wd|phrase)?|credentials?)|.*secret.*", re.IGNORECASE)
"""The name of a variable or an option whose value is a secret."""
PRIVATE_KEY = re.compile(rb"-----BEGIN [A-Z0-9 ]*PRIVATE KEY")
SHORTEST_VALUE = 8
LARGEST_TEXT = 1 << 20
"""The size up to which a file's content is searched."""


def has_secret_name(name: str, *, is_folder: bool) -> bool:
    """Whether a file or folder has one of the usual names for secrets."""
    return bool(NAMES.fullmatch(name)) or (not is_folder and name in NAMES_OF_FILES)


def values_in(environ: Mapping[str, str], arguments: Sequence[str] = ()) -> list[str]:
    """Returns the values of a job's secret variables, and of options such as ``--hub-token``."""
    options = [tuple(word.split("=", 1)) for word in arguments if "=" in word]
    options += [pair for pair in itertools.pairwise(arguments) if pair[0].startswith("--")]
    values = {value for name, value in (*environ.items(), *options) if SECRET_NAME.fullmatch(name)}
    # A number is a count of tokens, and a path only says where a secret is.
    return sorted(
        each for each in values if len(each) >= SHORTEST_VALUE and not each.isdecimal() and each[0] not in "/-"
    )


def reveals_secret(content: bytes, values: Iterable[str]) -> bool:
    """Whether the content of a file is a small text with a private key, or with one of the secret ``values``."""
    if len(content) > LARGEST_TEXT or b"\0" in content:
        return False
    return bool(PRIVATE_KEY.search(content)) or any(os.fsencode(value) in content for value in values)
