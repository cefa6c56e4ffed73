"""Reads the settings. A flag overrides the environment, the environment the file, and the file the default.

Without a named file there may be two: this host's (``host_file.py``) overrides the system's.
Without configured addresses, the settings have those of the user's own cluster (``default_suite.py``).
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

import msgspec

from seamark._base.setting_types import SWITCH_WORDS
from seamark._base.value_checks import suggest
from seamark.protocol.default_addresses import chosen_run_directory, claim, directory_of_sockets, shared_addresses
from seamark.protocol.interfaces import each_address
from seamark.protocol.sockets import check_address
from seamarkd.config.addresses import connectable
from seamarkd.config.default_suite import default_addresses, environment_of_running, held_by_others, started_by_up
from seamarkd.config.directories import chosen_state_directory
from seamarkd.config.host_file import host_file, is_own
from seamarkd.config.hostnames import is_loopback, without_brackets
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
from seamarkd.config.toml_files import read_toml
from seamarkd.config.validation import find_problems, parse_endpoint
from seamarkd.errors import StateError

VARIABLES = {"SEAMARK_" + key.replace(".", "_").upper(): key for key in KEYS}
"""The key of each setting, by the name of its environment variable."""
SYSTEM_FILE = Path("/etc/seamark/seamark.toml")
SECONDS = re.compile(r"[0-9]{1,9}(\.[0-9]{1,9})?", re.ASCII)
HOST_WATCH = ("agent.health_checks", "agent.health_interval", "agent.health_timeout", "agent.preemption_notice")

Found = dict[str, tuple[str, object]]
"""Maps each setting's key to the name of its source and its value."""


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
    found = [host] if host is not None and is_own(host) else []
    return [*found, SYSTEM_FILE] if SYSTEM_FILE.exists() else found


def load(config: Path | None, environ: Mapping[str, str], flags: Mapping[str, object]) -> Settings:
    """The settings from all sources.

    Only environment variables named ``SEAMARK_<SECTION>_<KEY>`` are read. ``flags`` are command-line options by key;
    None means not given.

    Raises:
        SettingsError: with all problems of all sources.
    """
    problems: list[str] = []
    found: Found = {}
    for path in reversed(config_files(config, environ)):
        found |= _from_file(path, problems)
    found |= _from_caller(environ, flags, problems)
    values = {key: found[key][1] if key in found else _default(field) for key, field in KEYS.items()}
    problems += [
        f"{found[key][0] if key in found else 'default'}: {key}: {text}" for key, text in find_problems(values)
    ]
    if not problems and not all(values[key] for key in ADDRESSES):
        try:
            own = {key: value for key, value in _own_suite(environ, values).items() if not values[key]}
            for address in own.keys() & ADDRESSES:
                check_address(own[address])
        except (PermissionError, ValueError) as error:
            problems.append(str(error))
        else:
            values |= own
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
    found: Found = {}
    for path in reversed(config_files(config, environ)):
        found |= _from_file(path, of_files)
    problems = of_files.copy()
    found |= _from_caller(environ, {}, problems)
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
    found = (_from_file(named, []) if named else {}) | _from_caller(environ, flags, [])
    return {key: found[key][1] for key in KEYS if key in found}


def file_values(path: Path) -> dict[str, object]:
    """Returns the settings in a file, by key. Unknown keys and read errors are ignored."""
    return {key: value for key, (_, value) in _from_file(path, []).items()}


def _own_suite(environ: Mapping[str, str], values: Mapping[str, object]) -> dict[str, str]:
    """Returns the addresses and key directory of this user's local cluster, or the defaults if it is not running.

    Raises:
        PermissionError: another user owns the run directory.
    """
    if values["security.group"]:
        return shared_addresses()
    run = Path(str(values["paths.run"]) or chosen_run_directory(environ, os.geteuid()))
    claim(run)
    claim(directory_of_sockets(run))
    addresses = default_addresses(run, environ)
    if started_by_up(environ):
        return addresses
    try:
        state = Path(str(values["paths.state"]) or chosen_state_directory(environ, os.geteuid()))
    except StateError:  # then no suite has a state directory
        state = None
    running = environment_of_running(run, state)
    if running is None:
        return addresses
    try:
        suite = load(None, running, {})
    except SettingsError:  # its file was changed, and the daemons report that
        return addresses
    theirs = map(connectable, (suite.lighthouse.address, suite.lighthouse.events, suite.coordinator.address))
    own = {key: address for key, address in zip(ADDRESSES, theirs, strict=True) if _is_own(address)}
    keys = {"security.keys": suite.security.keys} if not any(values[key] for key in ADDRESSES) else {}
    return addresses | own | keys


def _is_own(address: str) -> bool:
    """Whether only this host can reach an address, and no other user's process listens there."""
    if len(each_address(address)) > 1:
        return False  # Several heads listen for each other.
    host, port = parse_endpoint(address, "")
    return not port or (is_loopback(host) and not held_by_others(int(port)))


def _default(field: msgspec.structs.FieldInfo) -> object:
    return field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory()


def _from_caller(environ: Mapping[str, str], flags: Mapping[str, object], problems: list[str]) -> Found:
    """The settings in the environment and in the flags; adds unknown flags to the problems."""
    found: Found = {}
    for name, key in VARIABLES.items():
        if name in environ:
            found[key] = (name, _convert(key, environ[name]))
    for key, value in flags.items():
        if value is None:
            continue
        flag = "--" + key.replace(".", "-")
        if key in KEYS:
            found[key] = (flag, _convert(key, value))
        else:
            problems.append(f"{flag}: {key}: no such setting; {suggest(key, KEYS)}")
    return found


def _from_file(path: Path, problems: list[str]) -> Found:
    """The settings in a file; adds its mistakes to the problems."""
    try:
        document = read_toml(path)
    except OSError as error:
        problems.append(f"{path}: can't be read: {error.strerror}")
        return {}
    except ValueError as error:
        problems.append(f"{path}: {error}")
        return {}
    found: Found = {}
    for written, content in document.items():
        section = _normalized_name(written)
        if section not in SECTIONS:
            problems.append(f"{path}: {written}: no such section; {suggest(section, SECTIONS)}")
        elif not isinstance(content, dict):
            problems.append(f"{path}: {section}: is a section: write it as [{section}]")
        else:
            known = [field.name for field in msgspec.structs.fields(SECTIONS[section])]
            for name, value in content.items():
                key = f"{section}.{_normalized_name(name)}"
                if key not in KEYS:
                    hint = suggest(_normalized_name(name), known)
                    problems.append(f"{path}: {written}.{name}: no such key; {hint}")
                elif key in found:
                    problems.append(f"{path}: {key}: is given twice, with different capitalization")
                else:
                    found[key] = (str(path), _convert(key, value))
    return found


def _normalized_name(name: str) -> str:
    """Normalizes a section or key name, for example ``Beat-Interval`` to ``beat_interval``."""
    return name.strip().lower().replace("-", "_")


def _convert(key: str, value: object) -> object:
    """Converts a value to the type of setting ``key``. Values that can't be converted are left for validation."""
    kind = KEYS[key].type
    if kind is float and type(value) is int:
        return float(value)
    if kind == list[str] and isinstance(value, list):
        return _health_checks(value)
    if key in ADDRESSES and isinstance(value, list) and value and all(isinstance(item, str) for item in value):
        value = ",".join(value)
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
    if key in ADDRESSES and not text.startswith("ipc://"):
        return ",".join(part.strip() for part in text.split(","))
    if key in CHOICES:
        choice = "warning" if text.lower() == "warn" else text.lower()
        return choice if choice in CHOICES[key] else text
    return without_brackets(text) if key == "agent.host" else text


def _health_checks(names: Iterable[object]) -> list[object]:
    """Strips whitespace from the names, and lowercases the names of built-in health checks."""
    stripped = [name.strip() if isinstance(name, str) else name for name in names]
    return [name.lower() if isinstance(name, str) and name.lower() in HEALTH_CHECKS else name for name in stripped]
