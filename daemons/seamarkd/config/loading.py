"""Reads the settings. A flag overrides the environment, the environment the file, and the file the default.

The library must find the same cluster, so it has the shared parts: ``seamark._protocol.setting_sources`` reads files
and variables, and ``seamark._protocol.own_cluster`` supplies the addresses that are not configured.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import msgspec
import msgspec.inspect

from seamark._base.hostnames import without_brackets
from seamark._base.setting_types import SWITCH_WORDS
from seamark._base.value_checks import suggest
from seamark._protocol.own_cluster import LOCATION, with_defaults
from seamark._protocol.setting_sources import (
    DIRECTORIES,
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
DEFAULTS = {key: Settings().value(key) for key in KEYS}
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
    values = _checked(found, problems)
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
    sections: dict[str, dict[str, object]] = {section: {} for section in SECTIONS}
    for key, value in values.items():
        section, _, name = key.partition(".")
        sections[section][name] = value
    return msgspec.convert(sections, Settings)


def host_watch_settings(config: Path | None, environ: Mapping[str, str], warn: Callable[[str], None]) -> AgentSettings:
    """Loads a standalone job's health check and preemption notice settings. Other file errors go to ``warn``.

    Raises:
        SettingsError: one of these settings is not valid.
    """
    of_files: list[str] = []
    found = _read(config_files(config, environ), environ, {}, of_files)
    problems = of_files.copy()
    values = _checked({key: found[key] for key in HOST_WATCH if key in found}, problems)
    if mistakes := [problem for problem in problems if any(key in problem for key in HOST_WATCH)]:
        raise SettingsError(mistakes)
    for problem in of_files:
        warn(problem)
    return msgspec.convert({key.removeprefix("agent."): values[key] for key in HOST_WATCH}, AgentSettings)


def chosen_values(config: Path | None, environ: Mapping[str, str], flags: Mapping[str, object]) -> dict[str, object]:
    """Returns the settings given explicitly through flags, environment variables or a named file, by key."""
    named = named_file(config, environ)
    found = _read([named] if named else [], environ, flags, [])
    values = _checked(found, [])
    return {key: values[key] for key in KEYS if key in found}


def configured_keys(config: Path | None, environ: Mapping[str, str], flags: Mapping[str, object]) -> set[str]:
    """Returns the keys of the settings that any flag, environment variable or file defines."""
    return set(_read(config_files(config, environ), environ, flags, []))


def file_values(path: Path) -> dict[str, object]:
    """Returns the settings in a file, by key. Unknown keys and read errors are ignored."""
    return {key: value for key, (_, value) in _read([path], {}, {}, []).items()}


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
    return {key: (source, _normalized(key, value)) for key, (source, value) in found.items()}


def _checked(found: Found, problems: list[str]) -> dict[str, Any]:
    """Returns all settings by key, converted to their types. Adds a sentence to ``problems`` for each invalid one."""
    values = dict(DEFAULTS)
    for key, (source, value) in found.items():
        try:
            values[key] = msgspec.convert(value, KEYS[key].type, strict=False)
        except msgspec.ValidationError:
            problems.append(f"{source}: {key}: must be {_allowed(key)}, not {value!r}")
    for key, problem in find_problems(values):
        source = found[key][0] if key in found else "default"
        problems.append(f"{source}: {key}: {problem}")
    return values


def _allowed(key: str) -> str:
    """Describes the values of a setting. msgspec's own message names only one limit, and none of the choices."""
    match msgspec.inspect.type_info(KEYS[key].type):
        case msgspec.inspect.IntType(ge=least, le=most):
            return f"a whole number from {least} to {most}"
        case msgspec.inspect.FloatType(ge=least, le=most):
            return f"a number of seconds from {least} to {most}"
        case msgspec.inspect.LiteralType(values=choices):
            return f"one of {', '.join(map(str, choices))}"
        case msgspec.inspect.BoolType():
            return "true or false"
        case msgspec.inspect.ListType():
            return "a list of quoted strings"
        case msgspec.inspect.StrType(max_length=int(longest)):
            return f"text of at most {longest} characters"
    return "text in quotes"


def _normalized(key: str, value: object) -> object:
    """Rewrites the spellings that people use, such as ``yes``, ``WARN`` or ``a, b``, as msgspec takes them."""
    kind = KEYS[key].type
    if key in ADDRESSES:
        return address_setting(value)
    if kind == list[str] and isinstance(value, str):
        value = [part for part in value.split(",") if part.strip()]
    if isinstance(value, list):
        return [_list_item(item) for item in value]
    if (key in METRICS or key == "web.address") and type(value) is int:
        return str(value)  # a port alone
    if not isinstance(value, str) or key in DIRECTORIES:
        return value  # the name of a directory may end with a blank
    text = value.strip()
    if kind is bool:
        return SWITCH_WORDS.get(text.lower(), text)
    if key in ("log.level", "log.format"):
        return "warning" if text.lower() == "warn" else text.lower()
    return without_brackets(text) if key == "agent.host" else text


def _list_item(item: object) -> object:
    """Strips whitespace from a name, and lowercases it if it is a built-in health check."""
    if not isinstance(item, str):
        return item
    name = item.strip()
    return name.lower() if name.lower() in HEALTH_CHECKS else name
