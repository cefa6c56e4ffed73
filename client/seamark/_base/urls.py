"""Tells a URL from a directory. Otherwise ``s3://bucket`` would silently become a local folder named ``s3:``."""

from __future__ import annotations

import os
import re

SCHEME = re.compile(r"([A-Za-z][A-Za-z0-9+.-]+):/")
"""Matches a URL scheme. It requires only one slash, because ``Path`` collapses the two."""


def is_url(location: str | os.PathLike[str]) -> bool:
    """Whether a location begins with a scheme."""
    return bool(SCHEME.match(os.fsdecode(location)))


def absolute(location: str | os.PathLike[str]) -> str:
    """``os.path.abspath`` for a path. A URL gets two slashes after its scheme, and none at its end."""
    scheme, _, rest = os.fsdecode(location).partition(":")
    return f"{scheme}://{'/'.join(filter(None, rest.split('/')))}" if is_url(location) else os.path.abspath(location)


def real(location: str) -> str:
    """``os.path.realpath``, which leaves a URL as `absolute` returns it."""
    return absolute(location) if is_url(location) else os.path.realpath(location)


def relative(location: str) -> str:
    """``os.path.relpath``, which leaves a URL as `absolute` returns it."""
    return absolute(location) if is_url(location) else os.path.relpath(location)


def url_problem(directory: str | os.PathLike[str]) -> str:
    """The error for a directory that is a URL; empty for any other."""
    scheme = SCHEME.match(os.fsdecode(directory))
    if scheme is None:
        return ""
    # The rest of the URL may have a password.
    return (
        f"{scheme[1]}://... is a URL, and this has to be a directory: name one on a persistent disk. For a local "
        "folder of that name, give its absolute path"
    )


def refuse_url(directory: str | os.PathLike[str]) -> None:
    """Raises a ValueError if the directory is a URL."""
    if problem := url_problem(directory):
        raise ValueError(problem)
