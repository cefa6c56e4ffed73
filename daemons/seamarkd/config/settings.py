"""The settings of the daemons, with their types, ranges and defaults. ``loading.py`` reads them."""

from __future__ import annotations

import os
import socket
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any, Literal, get_args

import msgspec
from msgspec import Meta

from seamark._base.passwords import without_passwords
from seamark._protocol.authority import KeyRole
from seamark._protocol.keys import Key, KeysError, own
from seamarkd.config.directories import durable, for_logs, for_sockets, run_directory, state_directory
from seamarkd.config.shared_suite import guest_name, owner_of
from seamarkd.config.slots import automatic_slots, find_gpus

LogLevel = Literal["debug", "info", "warning", "error"]
LogFormat = Literal["text", "json"]
LOG_LEVELS: tuple[str, ...] = get_args(LogLevel)
LOG_FORMATS: tuple[str, ...] = get_args(LogFormat)
ROLES = ("lighthouse", "coordinator", "agent", "web")
USUAL_ROLES = ("lighthouse", "coordinator", "agent")
"""The roles that ``seamark up`` starts by default."""
HEALTH_CHECKS = ("disk", "shm", "gpu")
"""The names of the built-in health checks (``seamarkd.agent.health``)."""
MAX_NODE_NAME = 190
"""Maximum length of a node name. The protocol allows 200 characters, and additional agents append a number."""


class SettingsError(Exception):
    """Raised for an invalid configuration. Lists every problem on its own line, with the source, key and error."""

    def __init__(self, problems: list[str]) -> None:
        self.problems = [without_passwords(problem) for problem in problems]
        super().__init__("\n".join(self.problems))


class SuiteSettings(msgspec.Struct, frozen=True):
    """The ``[suite]`` section: the daemons that ``seamark up`` starts here. Empty ``roles`` means ``USUAL_ROLES``."""

    roles: list[str] = []
    agents: Annotated[int, Meta(ge=1, le=64)] = 1
    peer: str = ""


class LighthouseSettings(msgspec.Struct, frozen=True):
    """The ``[lighthouse]`` section.

    Empty addresses default to the user's own cluster (``seamark._protocol.own_cluster``). With several heads, each
    address is a comma-separated list.
    """

    address: str = ""
    events: str = ""
    beat_interval: Annotated[float, Meta(ge=0.02, le=10)] = 0.1
    agent_grace: Annotated[float, Meta(ge=1, le=3_600)] = 10.0
    metrics: str = ""


class CoordinatorSettings(msgspec.Struct, frozen=True):
    """The ``[coordinator]`` section.

    An empty ``address`` defaults to the user's own cluster. ``copies`` is the directory for copies of the database, or
    empty for no copies.

    ``database`` is the URL of a PostgreSQL database; empty for an SQLite file in the state directory.
    """

    address: str = ""
    copies: str = ""
    database: str = ""
    metrics: str = ""


class AgentSettings(msgspec.Struct, frozen=True):
    """The ``[agent]`` section. An empty ``node`` means the host name, and ``slots = 0`` means automatic."""

    node: Annotated[str, Meta(max_length=MAX_NODE_NAME)] = ""
    slots: Annotated[int, Meta(ge=0, le=65_535)] = 0
    host: str = "127.0.0.1"
    health_checks: list[str] = msgspec.field(default_factory=lambda: ["gpu"])
    health_interval: Annotated[float, Meta(ge=1, le=86_400)] = 60.0
    health_timeout: Annotated[float, Meta(ge=0.1, le=3_600)] = 30.0
    preemption_notice: str = ""
    metrics: str = ""


class WebSettings(msgspec.Struct, frozen=True):
    """The ``[web]`` section, which configures the web page on a host with the role ``web``."""

    address: str = "127.0.0.1:29720"
    token_for_all: bool = False


class PathSettings(msgspec.Struct, frozen=True):
    """The ``[paths]`` section. An empty path means the default in ``directories.py``."""

    run: str = ""
    state: str = ""
    log: str = ""


class LogSettings(msgspec.Struct, frozen=True):
    """The ``[log]`` section. The ``worker_`` settings limit the ranks' logs; the others apply to the daemons' logs."""

    level: LogLevel = "info"
    format: LogFormat = "text"
    worker_max_bytes: Annotated[int, Meta(ge=1 << 20, le=1 << 40)] = 67_108_864
    worker_generations: Annotated[int, Meta(ge=1, le=1_000)] = 4


class SecuritySettings(msgspec.Struct, frozen=True):
    """The ``[security]`` section.

    ``keys`` is the key directory, and ``group`` is the Unix group that shares the cluster. Both may be empty.
    """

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

    def value(self, key: str) -> object:
        """The value of the setting ``section.name``."""
        section, _, name = key.partition(".")
        return getattr(getattr(self, section), name)

    @property
    def run_directory(self) -> Path:
        """The directory for sockets and pid files, created if missing. See ``for_sockets`` for errors."""
        return for_sockets(Path(self.paths.run)) if self.paths.run else run_directory()

    @property
    def state_directory(self) -> Path:
        """The directory for state that survives a reboot, created if missing. See ``durable`` for errors."""
        return durable(Path(self.paths.state)) if self.paths.state else state_directory()

    @property
    def log_directory(self) -> Path:
        """The directory for the daemons' logs, created if missing. See ``durable`` for errors."""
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
        """Returns the key for read-only queries: the operator's key if it is usable, otherwise the node's key.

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
        """This user's name in a shared cluster of another user; empty in the user's own cluster."""
        is_own = not self.security.group or owner_of(self.coordinator.address) == os.geteuid()
        return "" if is_own else guest_name(os.geteuid())

    @property
    def node(self) -> str:
        """The node's name: the configured one or the host's. In another user's shared cluster, it is the guest name."""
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
        """The node's number of worker slots: ``agent.slots`` if set, otherwise ``automatic_slots``."""
        return self.agent.slots or automatic_slots(find_gpus(os.environ), os.cpu_count() or 1)


SECTIONS: dict[str, Any] = {field.name: field.type for field in msgspec.structs.fields(Settings)}
KEYS: dict[str, msgspec.structs.FieldInfo] = {
    f"{section}.{field.name}": field for section, kind in SECTIONS.items() for field in msgspec.structs.fields(kind)
}
"""The field definition of every setting, keyed by ``section.name``."""
"""The settings that are absolute paths of directories."""
ADDRESSES = {"lighthouse.address": "29710", "lighthouse.events": "29711", "coordinator.address": "29712"}
"""The settings that are addresses, and the usual port of each."""
METRICS = {"lighthouse.metrics": "29713", "coordinator.metrics": "29714", "agent.metrics": "29715"}
"""The settings that say where Prometheus finds a daemon's metrics, and the usual port of each."""
