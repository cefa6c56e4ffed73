"""The settings of the daemons and their defaults. ``loading.py`` reads them, ``validation.py`` checks them."""

from __future__ import annotations

import os
import socket
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

from seamark._base.passwords import without_passwords
from seamark.protocol.authority import KeyRole
from seamark.protocol.keys import Key, KeysError, own
from seamarkd.config.directories import durable, for_logs, for_sockets, run_directory, state_directory
from seamarkd.config.shared_suite import guest_name, owner_of
from seamarkd.config.slots import automatic_slots, find_gpus

LOG_LEVELS = ("debug", "info", "warning", "error")
LOG_FORMATS = ("text", "json")
ROLES = ("lighthouse", "coordinator", "agent", "web")
USUAL_ROLES = ("lighthouse", "coordinator", "agent")
"""What ``seamark up`` starts if no roles are chosen."""
HEALTH_CHECKS = ("disk", "shm", "gpu")
"""The checks that Seamark has (``seamarkd.agent.health``)."""


class SettingsError(Exception):
    """All problems of the configuration, one line each: the source, the key and the mistake."""

    def __init__(self, problems: list[str]) -> None:
        self.problems = [without_passwords(problem) for problem in problems]
        super().__init__("\n".join(self.problems))


class SuiteSettings(msgspec.Struct, frozen=True):
    """What ``seamark up`` starts on this host. No roles means ``USUAL_ROLES``."""

    roles: list[str] = []
    agents: int = 1
    peer: str = ""


class LighthouseSettings(msgspec.Struct, frozen=True):
    """An address that is empty in the file becomes that of the user's own suite (``default_suite.py``).

    A suite with several heads has several addresses, with commas between them.
    """

    address: str = ""
    events: str = ""
    beat_interval: float = 0.1
    agent_grace: float = 10.0
    metrics: str = ""


class CoordinatorSettings(msgspec.Struct, frozen=True):
    """The address may be empty in the file, as for the lighthouse. ``copies`` is a directory; empty for none.

    ``database`` is the URL of a PostgreSQL database; empty for an SQLite file in the state directory.
    """

    address: str = ""
    copies: str = ""
    database: str = ""
    metrics: str = ""


class AgentSettings(msgspec.Struct, frozen=True):
    """An empty node means the host's name; 0 slots are chosen automatically."""

    node: str = ""
    slots: int = 0
    host: str = "127.0.0.1"
    health_checks: list[str] = msgspec.field(default_factory=lambda: ["gpu"])
    health_interval: float = 60.0
    health_timeout: float = 30.0
    preemption_notice: str = ""
    metrics: str = ""


class WebSettings(msgspec.Struct, frozen=True):
    """The web page, if this host has the role ``web``."""

    address: str = "127.0.0.1:29720"
    token_for_all: bool = False


class PathSettings(msgspec.Struct, frozen=True):
    """An empty directory means the default in ``directories.py``."""

    run: str = ""
    state: str = ""
    log: str = ""


class LogSettings(msgspec.Struct, frozen=True):
    """``worker_`` settings limit the logs of the ranks, the others are for the daemons' own logs."""

    level: str = "info"
    format: str = "text"
    worker_max_bytes: int = 67_108_864
    worker_generations: int = 4


class SecuritySettings(msgspec.Struct, frozen=True):
    """``keys`` is a directory, ``group`` the name of the group that shares the suite; both may be empty."""

    keys: str = ""
    insecure: bool = False
    group: str = ""


class Settings(msgspec.Struct, frozen=True):
    """All settings; ``conf/seamark.toml`` explains each one."""

    suite: SuiteSettings = SuiteSettings()
    lighthouse: LighthouseSettings = LighthouseSettings()
    coordinator: CoordinatorSettings = CoordinatorSettings()
    agent: AgentSettings = AgentSettings()
    web: WebSettings = WebSettings()
    paths: PathSettings = PathSettings()
    log: LogSettings = LogSettings()
    security: SecuritySettings = SecuritySettings()

    @property
    def run_directory(self) -> Path:
        """For sockets and process ids. Created if missing; raises as ``for_sockets``."""
        return for_sockets(Path(self.paths.run)) if self.paths.run else run_directory()

    @property
    def state_directory(self) -> Path:
        """For durable state. Created if missing; raises as ``durable``."""
        return durable(Path(self.paths.state)) if self.paths.state else state_directory()

    @property
    def log_directory(self) -> Path:
        """For the daemons' logs. Created if missing; raises as ``durable``."""
        return for_logs(Path(self.paths.log)) if self.paths.log else durable(self.state_directory / "log")

    @property
    def keys_directory(self) -> Path | None:
        return Path(self.security.keys) if self.security.keys else None

    def key(self, role: KeyRole, name: str = "") -> Key | None:
        """This process's own key of a role; None if no keys are used.

        Without a name, it is the only key of that role, or the one that is named like the role.

        Raises:
            SettingsError: the key is missing, or can't be used.
        """
        if self.keys_directory is None:
            return None
        try:
            return own(self.keys_directory, role, name)
        except KeysError as error:
            raise SettingsError([f"security.keys: {error}"]) from None

    def key_for_questions(self) -> Key | None:
        """The operator's key, or the node's if this host has no other.

        Raises:
            SettingsError: neither can be used.
        """
        try:
            return self.key("operator")
        except SettingsError:
            with suppress(SettingsError):
                return self.key("node", self.node)
            raise

    @property
    def guest(self) -> str:
        """This user's name in a shared suite of another user; empty in the user's own suite."""
        is_own = not self.security.group or owner_of(self.coordinator.address) == os.geteuid()
        return "" if is_own else guest_name(os.geteuid())

    @property
    def node(self) -> str:
        """The node's name: a guest's name, else the configured one, else the host's."""
        return self.guest or self.agent.node or socket.gethostname()

    def node_of(self, instance: int) -> str:
        """The node's name for one of several agents on this host, counted from 0."""
        return f"{self.node}-{instance}" if instance else self.node

    @property
    def own_nodes(self) -> list[str]:
        """The names of the nodes on this host."""
        return [self.node_of(instance) for instance in range(self.suite.agents)]

    @property
    def slots(self) -> int:
        """The node's slots: as configured, else as in ``slots.py``."""
        return self.agent.slots or automatic_slots(find_gpus(os.environ), os.cpu_count() or 1)


SECTIONS: dict[str, Any] = {field.name: field.type for field in msgspec.structs.fields(Settings)}
KEYS: dict[str, msgspec.structs.FieldInfo] = {
    f"{section}.{field.name}": field for section, kind in SECTIONS.items() for field in msgspec.structs.fields(kind)
}
"""By ``section.name``."""
DIRECTORIES = ("paths.run", "paths.state", "paths.log", "security.keys", "coordinator.copies")
"""The settings that are absolute paths of directories."""
CHOICES = {"log.level": LOG_LEVELS, "log.format": LOG_FORMATS}
ADDRESSES = {"lighthouse.address": "29710", "lighthouse.events": "29711", "coordinator.address": "29712"}
"""The settings that are addresses, and the usual port of each."""
METRICS = {"lighthouse.metrics": "29713", "coordinator.metrics": "29714", "agent.metrics": "29715"}
"""The settings that say where Prometheus finds a daemon's metrics, and the usual port of each."""
