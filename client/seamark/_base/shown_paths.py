"""Writes the paths in a rank's messages so that the user's shell can open them."""

from __future__ import annotations

import os

from seamark._base import urls
from seamark._base.environment import JOB_DIRECTORY


def job_directory() -> str:
    """Returns the directory in which the job was started. The script or its launcher may have left it since."""
    return os.environ.get(JOB_DIRECTORY) or os.getcwd()


def shown_path(location: str | os.PathLike[str]) -> str:
    """Returns a path relative to `job_directory`, or the absolute one if it is far from there. A URL stays a URL."""
    absolute = urls.absolute(location)
    if urls.is_url(absolute):
        return absolute
    relative = os.path.relpath(absolute, job_directory())
    return absolute if relative.startswith("../..") else min(relative, absolute, key=len)
