"""``seamark up --save``: the settings of this host, where all commands of its user find them."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from seamarkd.cli.suite.written_files import FOREIGN, write
from seamarkd.config.host_file import as_toml
from seamarkd.config.loading import file_values
from seamarkd.config.settings import KEYS


def save(path: Path, values: Mapping[str, object]) -> str:
    """Writes the values, by key, into this host's settings file; returns a sentence for the user.

    Values with the address of a head are complete. Others are added to those in the file.
    """
    there = file_values(path) if path.exists() else {}
    if "coordinator.address" not in values:
        both = {**there, **values}
        values = {key: both[key] for key in KEYS if key in both}
    try:
        written = write(path, as_toml(values))
    except OSError as error:
        # The daemons can run without the file.
        return f"the settings are not saved, because {path} can't be written: {error.strerror}"
    return f"settings: {path}" if written else advice(path, values, there)


def advice(path: Path, values: Mapping[str, object], there: Mapping[str, object]) -> str:
    """What to write into a file that stays as it is; ``there`` are its present values."""
    missing = {key: value for key, value in values.items() if there.get(key) != value}
    if not missing:
        return f"settings: {path}"
    return f"{path} {FOREIGN}. Write this into it:\n{as_toml(missing)}"
