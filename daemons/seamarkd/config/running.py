"""Compares the configuration with the settings of the daemons that ``seamark up`` has started.

A daemon reads the files at each start, but its environment is supervisord's, which never changes and overrides them.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Mapping
from pathlib import Path

from msgspec.structs import replace

from seamark._base.passwords import without_passwords
from seamark._protocol.default_addresses import chosen_run_directory
from seamark._protocol.interfaces import PEER
from seamark._protocol.own_cluster import LOCATION, connectable, supervisord_of
from seamark._protocol.setting_sources import host_file, named_file, variable_of
from seamarkd.config.loading import load
from seamarkd.config.settings import ADDRESSES, KEYS, ROLES, USUAL_ROLES, Settings, SettingsError, SuiteSettings

START_AGAIN = "run seamark down --keep-jobs, then seamark up; the jobs continue"
FIXED = (*LOCATION, "security.insecure")
"""The settings that all daemons of a host must change together."""


def without_saved(environ: Mapping[str, str]) -> dict[str, str]:
    """Returns an environment for supervisord without the variables whose values the daemons also find in a file.

    Such a variable would override each later change of the file.
    """
    kept = dict(environ)
    settings = _loaded(kept)
    if settings is None:
        return kept
    for name in [variable_of(key) for key in KEYS if key not in FIXED and variable_of(key) in environ]:
        fewer = {other: value for other, value in kept.items() if other != name}
        if _loaded(fewer) == settings:
            kept = fewer
    return kept


def settings_at_restart(settings: Settings, *, as_saved: bool = False) -> Settings | None:
    """The settings that a daemon of this cluster would have after a restart; None if none runs or could start.

    The section ``suite`` describes the programs that supervisord has. With ``as_saved``, a named file counts as it was
    when ``seamark up --save`` copied it, so that later edits show.
    """
    run = Path(settings.paths.run or chosen_run_directory(os.environ, os.geteuid()))
    found = next(supervisord_of(run), None)
    if found is None:
        return None
    _, environ = found
    saved = host_file(environ)
    if as_saved and named_file(None, environ) and saved is not None and saved.exists():
        environ["SEAMARK_CONFIG"] = str(saved)
    running = _loaded({**environ, "SUPERVISOR_ENABLED": "1"})
    if running is None:
        return None
    roles = [Path(program).stem for program in environ.get("SEAMARK_PROGRAMS", "").split()]
    suite = SuiteSettings(roles, int(environ.get("SEAMARK_AGENTS", "1")), environ.get(PEER, ""))
    return replace(running, suite=suite)


def kept_settings(wanted: Settings, keys: Collection[str]) -> str:
    """Says which of these settings no restart of a daemon would apply; empty if there is none."""
    running = settings_at_restart(wanted)
    if running is None:
        return ""
    differences = [
        f"{key} = {_value(running, key)!r} instead of {_value(wanted, key)!r}"
        for key in _differing(running, wanted)
        if key in keys and _roles_with(key, running)
    ]
    return without_passwords(f"the running daemons keep {', '.join(differences)}") if differences else ""


def needed_restarts(before: Settings, after: Settings) -> str:
    """Says which daemons must restart for the settings that a file has changed; empty if none must."""
    changed = [key for key in _differing(before, after) if _roles_with(key, after)]
    if any(key in FIXED for key in changed):
        return f"to apply {', '.join(changed)}, {START_AGAIN}"
    roles = {role for key in changed for role in _roles_with(key, after)}
    commands = " && ".join(f"seamark restart {role}" for role in ROLES if role in roles)
    return f"to apply {', '.join(changed)}, run: {commands}" if changed else ""


def _loaded(environ: Mapping[str, str]) -> Settings | None:
    try:
        return load(None, environ, {})
    except SettingsError:
        return None


def _differing(one: Settings, other: Settings) -> list[str]:
    return [key for key in KEYS if _value(one, key) != _value(other, key)]


def _value(settings: Settings, key: str) -> object:
    """A setting's value, in the same form for all ways to write it."""
    if key == "suite.roles":
        return [role for role in ROLES if role in (settings.suite.roles or USUAL_ROLES)]
    value = settings.value(key)
    return connectable(str(value)) if key in ADDRESSES else value


def _roles_with(key: str, running: Settings) -> list[str]:
    """The running roles that use a setting."""
    section = key.partition(".")[0]
    is_of_one_role = section in ROLES and key not in ADDRESSES
    return [role for role in running.suite.roles if role == section or not is_of_one_role]
