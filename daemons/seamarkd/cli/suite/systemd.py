"""``seamark up --boot``: systemd starts the daemons at boot. root has a system unit, other users have a user unit.

The text of the unit is made from ``conf/systemd/seamark.service``.
"""

from __future__ import annotations

import os
import pwd
import re
import shutil
import subprocess
from collections.abc import Mapping
from pathlib import Path

from seamark._base.shell import shell_word
from seamark._protocol.default_addresses import SESSION_DIRECTORIES
from seamarkd.cli.suite.programs import conf_directory
from seamarkd.cli.suite.written_files import FOREIGN, is_unchanged, remove, write
from seamarkd.config.slots import AMD_VARIABLES, NVIDIA_VARIABLES, ORDER_VARIABLE
from seamarkd.remote.errors import CommandError

UNIT = "seamark.service"
RUNS = Path("/run/systemd/system")
"""A directory that exists only if systemd is running. See sd_booted(3)."""
LINGER = Path("/var/lib/systemd/linger")
"""The directory with one file per user whose services may run without a login session."""


class BootService:
    """The systemd service that starts this user's daemons at boot. It may not be installed yet.

    Args:
        home: the user's home directory.
    """

    def __init__(self, home: Path) -> None:
        self.is_system = os.geteuid() == 0
        directory = Path("/etc/systemd/system") if self.is_system else home / ".config/systemd/user"
        self.unit = directory / UNIT
        self._scope = [] if self.is_system else ["--user"]
        self._mark = f"\nEnvironment={quoted(f'HOME={home}')}\n"

    @property
    def installed(self) -> bool:
        """Whether Seamark wrote the unit, for this home directory: root may use several."""
        return is_unchanged(self.unit) and self._mark in self.unit.read_text()

    def install(self, command: Path, settings: Path) -> list[str]:
        """Makes systemd start the daemons at boot; returns what the user should know."""
        if not _systemd_runs():
            return ["this host has no systemd, so it will not rejoin the cluster after a reboot"]
        was_installed = self.installed
        template = (conf_directory() / "systemd" / UNIT).read_text()
        text = unit_text(template, command, settings, os.environ, system=self.is_system)
        try:
            if (self.unit.exists() and not self.installed) or not write(self.unit, text):
                return [f"{self.unit} {FOREIGN}: make it run {command} up at boot"]
            self._systemctl("daemon-reload")
            self._systemctl("enable", UNIT)
        except (OSError, CommandError) as error:
            if not was_installed:
                remove(self.unit)  # An existing unit stays: another host with this home directory may need it.
            return [f"this host will not rejoin the cluster after a reboot: {error}"]
        if self._runs_without_login():
            return [f"starts at boot: {self.unit}"]
        return [
            f"installed: {self.unit}",
            "this host will not rejoin the cluster after a reboot until you run this on it: "
            f"loginctl enable-linger {shell_word(_user_name())}",
        ]

    def start(self) -> bool:
        """Starts the daemons as part of the service, or makes them follow changed settings.

        Returns:
            False if the service can't run the daemons: it does not exist, or would end with this login.

        Raises:
            CommandError: the daemons do not start; the message includes the end of the service's log.
        """
        if not (_systemd_runs() and self.installed and self._runs_without_login()):
            return False
        try:
            self._systemctl("reload-or-restart", UNIT)
        except CommandError as error:
            log = self._run("journalctl", "--unit" if self.is_system else "--user-unit", UNIT, "-n10", "-ocat")
            if self._run("systemctl", *self._scope, "is-active", UNIT).returncode:
                # Otherwise systemd would try again every ten seconds.
                self._run("systemctl", *self._scope, "stop", UNIT)
            raise CommandError(f"{error}\n{log.stdout}".rstrip()) from None
        return True

    def remove(self, *, stop: bool) -> list[str]:
        """Removes the unit; returns what the user should know.

        Args:
            stop: also end the service, with all daemons and workers of this host.
        """
        if not self.installed:
            return [f"{self.unit} {FOREIGN}"] if self.unit.exists() else []
        self._run("systemctl", *self._scope, "disable", *(["--now"] if stop else []), UNIT)
        remove(self.unit)
        self._run("systemctl", *self._scope, "daemon-reload")
        return [f"removed: {self.unit}"]

    def _runs_without_login(self) -> bool:
        return self.is_system or (LINGER / _user_name()).exists()

    def _systemctl(self, *arguments: str) -> None:
        done = self._run("systemctl", *self._scope, *arguments)
        if done.returncode:
            raise CommandError(f"systemctl {' '.join([*self._scope, *arguments])} failed: {done.stderr.strip()}")

    def _run(self, *command: str) -> subprocess.CompletedProcess[str]:
        # systemctl finds the service manager of a user only by this variable.
        session = {} if self.is_system else {"XDG_RUNTIME_DIR": f"/run/user/{os.geteuid()}"}
        environment = os.environ | session
        try:
            return subprocess.run(command, env=environment, stdin=subprocess.DEVNULL, capture_output=True, text=True)
        except FileNotFoundError as error:
            return subprocess.CompletedProcess(command, 127, "", str(error))


VARIABLES = (
    "HOME",
    "PATH",
    "LD_LIBRARY_PATH",
    "XDG_RUNTIME_DIR",
    "XDG_STATE_HOME",
    *NVIDIA_VARIABLES,
    *AMD_VARIABLES,
    ORDER_VARIABLE,
)
"""Environment variables copied into the unit. The daemons need them to find their directories, programs and GPUs."""


def unit_text(template: str, command: Path, settings: Path, environ: Mapping[str, str], *, system: bool) -> str:
    """Returns the contents of the systemd unit file.

    Args:
        template: the unit's text, with ``@NAME@`` placeholders.
        command: the path of ``seamark``.
        settings: this host's settings file. Several hosts may share a user's unit; %H is the host's name in it.
        environ: the environment of a login.
        system: whether it is for the system's manager, not for that of a user.
    """
    kept = {name: environ[name] for name in VARIABLES if environ.get(name)}
    if Path(kept.get("XDG_RUNTIME_DIR", "/")).is_relative_to(SESSION_DIRECTORIES):
        del kept["XDG_RUNTIME_DIR"]
    values = {
        "SEAMARK": quoted(str(command)).replace("$", "$$"),
        "SETTINGS": f"{_percent(str(settings.parent))}/%H.toml",
        "ENVIRONMENT": "\n".join(f"Environment={quoted(f'{name}={value}')}" for name, value in kept.items()),
        "TARGET": "multi-user.target" if system else "default.target",
    }
    return re.sub("@([A-Z]+)@", lambda found: values[found[1]], template)


def quoted(text: str) -> str:
    """The text as one word of a unit file, quoted according to systemd.syntax(7)."""
    escaped = _percent(text).replace("\\", "\\\\").replace('"', '\\"')
    return f'"{escaped}"' if re.search(r"[^\w@%+=:,./-]", escaped) else escaped


def _percent(text: str) -> str:
    return text.replace("%", "%%")


def _systemd_runs() -> bool:
    return RUNS.is_dir() and shutil.which("systemctl") is not None


def _user_name() -> str:
    return pwd.getpwuid(os.geteuid()).pw_name
