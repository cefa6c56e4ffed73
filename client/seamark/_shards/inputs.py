"""Fingerprints the inputs of a data set, so that the next run detects changed inputs."""

from __future__ import annotations

import os
from collections.abc import Iterable
from functools import lru_cache
from hashlib import sha256

TEXT_LIMIT = 200
"""The maximum length of an ``inputs`` string. A longer string is replaced by its digest."""
DIGEST_LENGTH = 16

type Inputs = str | Iterable[str | os.PathLike[str]]


def digest_of(inputs: Inputs) -> str:
    """Returns a fingerprint that changes when the inputs change.

    Files are compared by their order, names, sizes and modification times in seconds, as ``make`` and ``rsync`` do. The
    directory that contains them all does not count: copies that kept their times are the same inputs.

    Args:
        inputs: files, in the order of the samples; or a text, such as a version or a digest.

    Raises:
        ValueError: an input is not a file, or the text is the path of one.
    """
    if isinstance(inputs, str):
        if os.sep in inputs and os.path.exists(inputs):
            raise ValueError(
                f"inputs={inputs!r} is a path: give a list of files, or a version string that changes with them"
            )
        return inputs if len(inputs) <= TEXT_LIMIT else sha256(inputs.encode()).hexdigest()
    return _digest_of_files(tuple(os.path.abspath(path) for path in inputs))


@lru_cache(maxsize=4)
def _digest_of_files(paths: tuple[str, ...]) -> str:
    """Returns a digest of the files' names, sizes and modification times.

    The result is cached, so that an in-process restart does not stat a million files again.
    """
    common = os.path.commonpath([os.path.dirname(path) for path in paths]) if paths else ""
    found = sha256()
    for path in paths:
        try:
            file = os.stat(path)
        except OSError as error:
            why = f"inputs: {path}: {error.strerror}: give files, or a version string that changes with the inputs"
            raise ValueError(why) from None
        name = os.fsencode(os.path.relpath(path, common))
        found.update(b"%d %d %d %s\0" % (len(name), file.st_size, int(file.st_mtime), name))
    return f"{len(paths)} files ({found.hexdigest()[:DIGEST_LENGTH]})"
