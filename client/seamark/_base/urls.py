"""Tells a URL from a directory. Otherwise ``s3://bucket`` would silently become a local folder named ``s3:``."""

from __future__ import annotations

import os
import re


def url_problem(directory: str | os.PathLike[str]) -> str:
    """The error for a directory that is a URL; empty for any other. A ``Path`` has only one of the two slashes."""
    scheme = re.match(r"([A-Za-z][A-Za-z0-9+.-]+):/", os.fsdecode(directory))
    if scheme is None:
        return ""
    # The rest of the URL may have a password.
    return (
        f"{scheme[1]}://... is a URL, and Seamark writes only to directories: name one on a lasting disk. "
        "For a local folder of that name, give its absolute path"
    )


def refuse_url(directory: str | os.PathLike[str]) -> None:
    """Raises a ValueError if the directory is a URL."""
    if problem := url_problem(directory):
        raise ValueError(problem)
