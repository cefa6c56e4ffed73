"""Transfers a worker's import log to the standby processes of a warm spare node, which has no worker of its own.

It is not known which rank will move there. So only imports that precede the script's changes to environment variables
are transferred, since those values may depend on the rank or host.
"""

from __future__ import annotations

import base64
import hashlib
import json
import os
import zlib
from collections.abc import Callable, Iterable
from dataclasses import replace
from itertools import takewhile

from ..imports.import_log import LOG_BYTES, ImportLog, Step, stamp

CODE = "\0code"
"""Placeholder for the job's Seamark directory, which differs between nodes. No real path contains NUL."""
SET_BY_AUTO_RESUME = {"PYTHONPATH", "SEAMARK_LOOPS_DIRECTORY", "SEAMARK_PARENT_PROGRAM"}
"""Environment variables that ``--auto-resume`` changes before the script starts.

They change identically on all ranks, and are transferred in the same way as ``sys.path``.
"""


def pack(steps: Iterable[Step], code_directory: str, argv: list[str]) -> str:
    """Serialize a worker's `argv` and its leading imports that are valid for any rank with the same source files."""
    plain = []
    for step in takewhile(lambda step: step.variables.keys() <= SET_BY_AUTO_RESUME, steps):
        if any(stamp(path) != old for path, old in step.files.items()):
            break
        plain.append(vars(_moved(step, code_directory, CODE)) | {"files": _described(step, _digest)})
    return base64.b64encode(zlib.compress(json.dumps([argv, plain]).encode())).decode() if plain else ""


def unpack(text: str, code_directory: str, argv: list[str]) -> ImportLog:
    """Deserialize the output of `pack`, keeping the imports that are valid for `argv` and this host's files."""
    log = ImportLog()
    try:
        its_argv, plain = json.loads(zlib.decompressobj().decompress(base64.b64decode(text), LOG_BYTES))
        for step in (Step(**fields) for fields in plain):
            if its_argv != argv or step.files != _described(step, _digest):
                break
            log.append(replace(_moved(step, CODE, code_directory), files=_described(step, stamp)))
    except (ValueError, TypeError, IndexError, zlib.error):
        pass  # there are no imports, or they are too long
    return log


def _moved(step: Step, old: str, new: str) -> Step:
    """Return `step` with the job's Seamark directory changed from `old` to `new` in all paths."""

    def renamed(path: list[str]) -> list[str]:
        return [new + entry[len(old) :] if old and entry.startswith(f"{old}/") else entry for entry in path]

    variables = {
        name: value and os.pathsep.join(renamed(value.split(os.pathsep))) for name, value in step.variables.items()
    }
    return replace(step, path=renamed(step.path), variables=variables)


def _described(step: Step, describe: Callable[[str], str]) -> dict[str, str]:
    return {path: describe(path) for path in step.files}


def _digest(path: str) -> str:
    """Hash a file's content. Modification times can't be compared, since they differ between copies on two hosts."""
    try:
        with open(path, "rb") as file:
            return hashlib.blake2b(file.read(), digest_size=16).hexdigest()
    except OSError:
        return stamp(path)
