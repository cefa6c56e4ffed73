"""Installs a host's settings file and systemd unit (``up --save --boot``), and removes them (``down --forget``).

The settings are saved where all commands of the user find them.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from seamark._protocol.setting_sources import host_file
from seamarkd.cli.suite.systemd import BootService
from seamarkd.cli.suite.written_files import FOREIGN, is_unchanged, remove, write
from seamarkd.config.host_file import as_toml
from seamarkd.config.loading import file_values
from seamarkd.config.settings import KEYS
from seamarkd.exit_codes import CONFIGURATION
from seamarkd.remote.errors import CommandError
from seamarkd.runtime.echo import echo


@contextmanager
def installed(values: Mapping[str, object] | None, boot: bool | None) -> Iterator[BootService | None]:
    """Saves the settings and installs the unit; yields the service that starts the daemons at boot, if there is one.

    If the block fails, the previous settings are restored.

    Args:
        values: the settings to save, by key; None saves nothing.
        boot: whether the daemons start at boot; None changes nothing.
    """
    settings = host_file(os.environ)
    if settings is None and (values is not None or boot is not None):
        raise CommandError("--save and --boot need a home directory: set HOME", CONFIGURATION)
    if settings is None or (values is None and boot is None):
        yield None
        return
    service = BootService(Path(os.environ["HOME"]))
    before = settings.read_bytes() if is_unchanged(settings) else None
    was_installed = service.installed
    try:
        if values is not None:
            echo(*save(settings, values).split("\n"))
        notes = []
        if boot is not None:
            notes = (
                service.install(Path(sys.executable).parent / "seamark", settings)
                if boot
                else _remove(service, settings, stop=False)
            )
        for note in notes:
            echo(note)
        yield service if boot else None
    except BaseException:
        if before is not None:
            settings.write_bytes(before)
        elif remove(settings):
            echo(f"removed: {settings}")
        if not was_installed:
            for note in service.remove(stop=False):
                echo(note)
        raise


def forget(*, stop: bool) -> None:
    """Removes this host's settings file and unit, if Seamark wrote them.

    Args:
        stop: also end the service, with all daemons and workers of this host.
    """
    settings = host_file(os.environ)
    if settings is None:
        return
    if remove(settings):
        echo(f"removed: {settings}")
    elif settings.exists():
        echo(f"{settings} {FOREIGN}")
    for note in _remove(BootService(Path(os.environ["HOME"])), settings, stop=stop):
        echo(note)


def save(path: Path, values: Mapping[str, object]) -> str:
    """Writes the values, by key, into this host's settings file; returns a sentence for the user.

    Values that include the address of a head replace the file's content. Others are added to it.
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
    """Tells the user which settings to add to a file that Seamark won't overwrite. ``there`` is its content."""
    missing = {key: value for key, value in values.items() if there.get(key) != value}
    if not missing:
        return f"settings: {path}"
    return f"{path} {FOREIGN}. Write this into it:\n{as_toml(missing)}"


def _remove(service: BootService, settings: Path, *, stop: bool) -> list[str]:
    """Removes the unit, unless other hosts have the same home directory and need it."""
    others = set(settings.parent.glob("*.toml")) - {settings}
    return [] if others and not service.is_system else service.remove(stop=stop)
