"""Finds the checkpoints that transformers' ``Trainer`` and `seamark.integrations.lightning` have written completely."""

from __future__ import annotations

import json
import logging
import re
import zipfile
from pathlib import Path

log = logging.getLogger("seamark")

OF_TRAINER = r"checkpoint-(\d+)"


def newest_of_trainer(directory: Path) -> Path | None:
    """The newest complete checkpoint of transformers' ``Trainer``; None if there is none."""
    for _, path in sorted(_numbered(directory, OF_TRAINER), reverse=True):
        if _is_complete(path):
            return path
        log.warning("%s is not complete, and is skipped", path)
    return None


def is_torn(given: object, directory: Path) -> bool:
    """Whether a script asks for a checkpoint in the trainer's own directory that is not complete.

    Many scripts pick the newest checkpoint without checking it, or pass True, which makes the trainer do the same.
    """
    own = [path for _, path in _numbered(directory, OF_TRAINER)]
    if given is True:
        return bool(own) and not any(map(_is_complete, own))
    return any(path.absolute() == Path(str(given)).absolute() and not _is_complete(path) for path in own)


def of_lightning(directory: Path) -> list[Path]:
    """The complete checkpoints of `seamark.integrations.lightning`, the newest one last."""
    return [path for path in _all_of_lightning(directory) if _is_complete_of_lightning(path)]


def newest_of_lightning(directory: Path) -> Path | None:
    """The newest complete checkpoint of `seamark.integrations.lightning`; None if there is none."""
    return next(reversed(of_lightning(directory)), None)


def outdated_of_lightning(directory: Path, keep: int) -> list[Path]:
    """Returns all checkpoints, including incomplete ones, that are older than the newest ``keep`` complete ones."""
    found = _all_of_lightning(directory)
    kept = of_lightning(directory)[-keep:]
    return found[: found.index(kept[0])] if len(kept) == keep else []


def _all_of_lightning(directory: Path) -> list[Path]:
    return [path for _, path in sorted(_numbered(directory, r"step_(\d+)\.ckpt"))]


def _is_complete_of_lightning(checkpoint: Path) -> bool:
    # Lightning writes to /tmp first, but from there it may have to copy to the final name. The end comes last.
    if checkpoint.is_dir():
        # The last file of FSDP, and that of DeepSpeed.
        return zipfile.is_zipfile(checkpoint / "meta.pt") or (checkpoint / "latest").is_file()
    return zipfile.is_zipfile(checkpoint)


def _numbered(directory: Path, pattern: str) -> list[tuple[int, Path]]:
    paths = directory.iterdir() if directory.is_dir() else ()
    found = ((re.fullmatch(pattern, path.name), path) for path in paths)
    return [(int(match[1]), path) for match, path in found if match]


def _is_complete(checkpoint: Path) -> bool:
    # Rank 0 writes this file after all its others.
    try:
        json.loads((checkpoint / "trainer_state.json").read_text())
    except (OSError, ValueError):
        return False
    # Each rank writes its own, perhaps later.
    return all(map(zipfile.is_zipfile, checkpoint.glob("rng_state*.pth")))
