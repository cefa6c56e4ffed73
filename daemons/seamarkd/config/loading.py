"""Reads the settings. A flag overrides the environment, the environment the file, and the file the default.

The library must find the same cluster, so it has the shared parts: ``seamark._protocol.setting_sources`` reads files
and variables, and ``seamark._protocol.own_cluster`` supplies the addresses that are not configured.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

import msgspec

from seamark._base.hostnames import without_brackets
from seamark._base.setting_types import SWITCH_WORDS
from seamark._base.value_checks import suggest
from seamark._protocol.own_cluster import LOCATION, with_defaults
from seamark._protocol.setting_sources import (
    Found,
    address_setting,
    config_files,
    named_file,
    read_sources,
    variable_of,
)
from seamark._protocol.sockets import check_address
from seamarkd.config.settings import (
    ADDRESSES,
    CHOICES,
    DIRECTORIES,
    HEALTH_CHECKS,
    KEYS,
    METRICS,
    SECTIONS,
    AgentSettings,
    Settings,
    SettingsError,
)
from seamarkd.config.validation import find_problems

VARIABLES = {variable_of(key): key for key in KEYS}
"""The key of each setting, by the name of its environment variable."""
SECONDS = re.compile(r"[0-9]{1,9}(\.[0-9]{1,9})?", re.ASCII)
HOST_WATCH = ("agent.health_checks", "agent.health_interval", "agent.health_timeout", "agent.preemption_notice")


def load(config: Path | None, environ: Mapping[str, str], flags: Mapping[str, object]) -> Settings:
    """The settings from all sources.

    Only environment variables named ``SEAMARK_<SECTION>_<KEY>`` are read. ``flags`` are command-line options by key;
    None means not given.

    Raises:
        SettingsError: with all problems of all sources.
    """
    problems: list[str] = []
    found = _read(config_files(config, environ), environ, flags, problems)
    values = {key: found[key][1] if key in found else _default(field) for key, field in KEYS.items()}
    problems += [
        f"{found[key][0] if key in found else 'default'}: {key}: {text}" for key, text in find_problems(values)
    ]
    if not problems:
        try:
            location = with_defaults({key: str(values[key]) for key in LOCATION}, environ)
            for key in ADDRESSES:
                check_address(location[key])
        except (PermissionError, ValueError) as error:
            problems.append(str(error))
        else:
            values |= location
    if problems:
        raise SettingsError(problems)
    return Settings(
        **{
            section: kind(**{field.name: values[f"{section}.{field.name}"] for field in msgspec.structs.fields(kind)})
            for section, kind in SECTIONS.items()
        }
    )


def host_watch_settings(config: Path | None, environ: Mapping[str, str], warn: Callable[[str], None]) -> AgentSettings:
    """Loads a standalone job's health check and preemption notice settings. Other file errors go to ``warn``.

    Raises:
        SettingsError: one of these settings is not valid.
    """
    of_files: list[str] = []
    found = _read(config_files(config, environ), environ, {}, of_files)
    problems = of_files.copy()
    own: dict[str, Any] = {key: found[key][1] for key in HOST_WATCH if key in found}
    values = {key: _default(field) for key, field in KEYS.items()} | own
    problems += [f"{found[key][0]}: {key}: {text}" for key, text in find_problems(values) if key in own]
    if mistakes := [problem for problem in problems if any(key in problem for key in HOST_WATCH)]:
        raise SettingsError(mistakes)
    for problem in of_files:
        warn(problem)
    return AgentSettings(**{key.removeprefix("agent."): value for key, value in own.items()})


def chosen_values(config: Path | None, environ: Mapping[str, str], flags: Mapping[str, object]) -> dict[str, object]:
    """Returns the settings given explicitly through flags, environment variables or a named file, by key."""
    named = named_file(config, environ)
    found = _read([named] if named else [], environ, flags, [])
    return {key: found[key][1] for key in KEYS if key in found}


def configured_keys(config: Path | None, environ: Mapping[str, str], flags: Mapping[str, object]) -> set[str]:
    """Returns the keys of the settings that any flag, environment variable or file defines."""
    return set(_read(config_files(config, environ), environ, flags, []))


def file_values(path: Path) -> dict[str, object]:
    """Returns the settings in a file, by key. Unknown keys and read errors are ignored."""
    return {key: value for key, (_, value) in _read([path], {}, {}, []).items()}


def _default(field: msgspec.structs.FieldInfo) -> object:
    return field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory()


def _read(files: list[Path], environ: Mapping[str, str], flags: Mapping[str, object], problems: list[str]) -> Found:
    """The settings in the files, the environment and the flags; adds the mistakes in their keys to the problems."""
    sources = read_sources(files, environ, KEYS)
    problems += [*sources.unreadable, *sources.mistakes]
    found = sources.found
    for key, value in flags.items():
        if value is None:
            continue
        flag = "--" + key.replace(".", "-")
        if key in KEYS:
            found[key] = (flag, value)
        else:
            problems.append(f"{flag}: {key}: no such setting; {suggest(key, KEYS)}")
    return {key: (source, _convert(key, value)) for key, (source, value) in found.items()}


def _convert(key: str, value: object) -> object:
    """Converts a value to the type of setting ``key``. Values that can't be converted are left for validation."""
    kind = KEYS[key].type
    if kind is float and type(value) is int:
        return float(value)
    if kind == list[str] and isinstance(value, list):
        return _health_checks(value)
    if key in ADDRESSES:
        return address_setting(value)
    if (key in METRICS or key == "web.address") and type(value) is int:
        value = str(value)  # a port alone
    if not isinstance(value, str) or key in DIRECTORIES:
        return value  # the name of a directory may end with a blank
    text = value.strip()
    if kind == list[str]:
        return _health_checks(part for part in text.split(",") if part.strip())
    if kind is bool:
        return SWITCH_WORDS.get(text.lower(), text)
    if kind is float:
        return float(text) if SECONDS.fullmatch(text) else text
    if kind is int and text.isascii() and text.isdigit() and len(text) < 16:
        return int(text)
    if key in CHOICES:
        choice = "warning" if text.lower() == "warn" else text.lower()
        return choice if choice in CHOICES[key] else text
    return without_brackets(text) if key == "agent.host" else text


def _health_checks(names: Iterable[object]) -> list[object]:
    """Strips whitespace from the names, and lowercases the names of built-in health checks."""
    stripped = [name.strip() if isinstance(name, str) else name for name in names]
    return [name.lower() if isinstance(name, str) and name.lower() in HEALTH_CHECKS else name for name in stripped]
