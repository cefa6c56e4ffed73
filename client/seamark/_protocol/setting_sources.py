"""Reads a cluster's settings from files and environment variables, for the daemons, the commands and the library.

The environment overrides the files. Without a named file there may be two: this host's overrides the system's. The
values are not validated here.
"""

from __future__ import annotations

import os
import socket
import tomllib
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from seamark._base.text_files import read_text
from seamark._base.value_checks import suggest

SYSTEM_FILE = Path("/etc/seamark/seamark.toml")
HOST_FILES = ".config/seamark/hosts"
"""The directory of the files that ``seamark up --save`` writes, relative to the home directory."""
DIRECTORIES = ("paths.run", "paths.state", "paths.log", "security.keys", "coordinator.copies")
"""The settings that name a directory. They may begin with ``~``."""

Found = dict[str, tuple[str, object]]
"""Maps each setting's key, ``section.name``, to the name of its source and its value."""


@dataclass
class Configured:
    """The settings that the files and the environment define, and a sentence for each problem of a file."""

    found: Found = field(default_factory=dict)
    unreadable: list[str] = field(default_factory=list)
    mistakes: list[str] = field(default_factory=list)
    """Unknown and repeated keys, which leave the rest of their file usable."""


def variable_of(key: str) -> str:
    """The name of a setting's environment variable."""
    return "SEAMARK_" + key.replace(".", "_").upper()


def host_file(environ: Mapping[str, str]) -> Path | None:
    """The path of this host's file, whether it exists or not; None without a home directory.

    It is named after the host, because several hosts may share a home directory.
    """
    home = environ.get("HOME")
    return Path(home, HOST_FILES, f"{socket.gethostname()}.toml") if home else None


def named_file(config: Path | None, environ: Mapping[str, str]) -> Path | None:
    """The file that the user names: ``config``, else ``$SEAMARK_CONFIG``."""
    if config is not None:
        return config.expanduser()
    named = environ.get("SEAMARK_CONFIG")
    return Path(os.path.expanduser(named)) if named else None


def config_files(config: Path | None, environ: Mapping[str, str]) -> list[Path]:
    """Returns the configuration files, highest priority first. An explicitly named file replaces all others."""
    if named := named_file(config, environ):
        return [named]
    host = host_file(environ)
    found = [host] if host is not None and _is_own(host) else []
    return [*found, SYSTEM_FILE] if SYSTEM_FILE.exists() else found


def read_sources(files: list[Path], environ: Mapping[str, str], keys: Collection[str]) -> Configured:
    """Reads the settings with these keys. ``files`` are given highest priority first."""
    sources = Configured()
    for path in reversed(files):
        try:
            document = tomllib.loads(read_text(path))
        except OSError as error:
            sources.unreadable.append(f"{path}: can't be read: {error.strerror}")
        except tomllib.TOMLDecodeError as error:
            sources.unreadable.append(f"{path}: is not TOML: {error}")
        except ValueError as error:
            sources.unreadable.append(f"{path}: {error}")
        else:
            sources.found |= _in_document(path, document, keys, sources.mistakes)
    for key in keys:
        name = variable_of(key)
        if name in environ:
            sources.found[key] = (name, environ[name])
    for key, (source, value) in sources.found.items():
        if key in DIRECTORIES and isinstance(value, str) and value.isprintable():
            sources.found[key] = (source, os.path.expanduser(value))
    return sources


def address_setting(value: object) -> object:
    """Converts an address, or a list with one for each head, to comma-separated text. Other values are unchanged."""
    if isinstance(value, list) and value and all(isinstance(item, str) for item in value):
        value = ",".join(value)
    if not isinstance(value, str):
        return value
    text = value.strip()
    return text if text.startswith("ipc://") else ",".join(part.strip() for part in text.split(","))


def _is_own(path: Path) -> bool:
    """Whether the file exists and belongs to this user. Under ``sudo``, HOME may be another user's directory."""
    try:
        return path.stat().st_uid == os.geteuid()
    except OSError:
        return False


def _in_document(path: Path, document: Mapping[str, object], keys: Collection[str], mistakes: list[str]) -> Found:
    """The settings in a file's contents; adds its unknown and repeated keys to the mistakes."""
    sections: dict[str, list[str]] = {}
    for key in keys:
        section, _, name = key.partition(".")
        sections.setdefault(section, []).append(name)
    found: Found = {}
    for written, content in document.items():
        section = _normalized_name(written)
        if section not in sections:
            mistakes.append(f"{path}: {written}: no such section; {suggest(section, sections)}")
        elif not isinstance(content, dict):
            mistakes.append(f"{path}: {section}: is a section: write it as [{section}]")
        else:
            for name, value in content.items():
                key = f"{section}.{_normalized_name(name)}"
                if key not in keys:
                    hint = suggest(_normalized_name(name), sections[section])
                    mistakes.append(f"{path}: {written}.{name}: no such key; {hint}")
                elif key in found:
                    mistakes.append(f"{path}: {key}: is given twice, with different capitalization")
                else:
                    found[key] = (str(path), value)
    return found


def _normalized_name(name: str) -> str:
    """Normalizes a section or key name, for example ``Beat-Interval`` to ``beat_interval``."""
    return name.strip().lower().replace("-", "_")
