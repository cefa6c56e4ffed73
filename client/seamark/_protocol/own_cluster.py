"""Finds a user's cluster from this host. The commands, the daemons and the library all ask this module.

Configured addresses come first. By default the daemons listen on unix sockets in a private directory. A running cluster
may have other addresses: those that its ``seamark up`` had. A cluster of another user is never used, unless it is
shared.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

from seamark._base.hostnames import is_loopback
from seamark._protocol.default_addresses import (
    SOCKETS,
    chosen_run_directory,
    claim,
    directory_of_sockets,
    listens,
    own_addresses,
    shared_addresses,
)
from seamark._protocol.interfaces import each_address, host_of
from seamark._protocol.keys import Key, keys_directory, own
from seamark._protocol.setting_sources import address_setting, config_files, read_sources
from seamark._protocol.sockets import encrypted

LOCATION = (*SOCKETS, "security.keys", "security.group", "paths.run", "paths.state")
"""The settings that decide where a cluster is and who may connect. All are text, and empty by default."""


class Lighthouse(NamedTuple):
    """A lighthouse's addresses for requests and for events, and the directory of the keys, which may be empty."""

    address: str
    events: str
    keys: str

    def key(self) -> Key | None:
        """The client's key for this lighthouse; None if no keys are used. Raises a KeysError if it is missing."""
        needs_key = self.keys and (encrypted(self.address) or encrypted(self.events))
        return own(Path(self.keys), "client") if needs_key else None


def find_lighthouse(address: str = "", events: str = "", environ: Mapping[str, str] = os.environ) -> Lighthouse:
    """Returns the lighthouse with these addresses, or without any the one that ``seamark status`` asks.

    The addresses in the result are empty if none is configured and no cluster runs.

    Raises:
        ValueError: a configuration file can't be read, or a setting is not text.
        PermissionError: another user owns the run directory.
    """
    if address or events:
        # This may be a job's own lighthouse, which does not have the keys of the host's cluster.
        return Lighthouse(connectable(address), connectable(events), keys_directory(environ))
    configured = configured_location(environ)
    location = with_defaults(configured, environ)
    address = connectable(location["lighthouse.address"])
    if not configured["lighthouse.address"] and _is_unused_socket(address):
        # A shared cluster whose group is in no file.
        location |= shared_addresses()
        address = location["lighthouse.address"]
        if _is_unused_socket(address):
            return Lighthouse("", "", location["security.keys"])
    return Lighthouse(address, connectable(location["lighthouse.events"]), location["security.keys"])


def configured_location(environ: Mapping[str, str]) -> dict[str, str]:
    """Returns the ``LOCATION`` settings from the environment and the files. Other settings are not checked.

    Raises:
        ValueError: a file can't be read, or one of these settings is not text.
    """
    sources = read_sources(config_files(None, environ), environ, LOCATION)
    if sources.unreadable:
        raise ValueError("\n".join(sources.unreadable))
    location = dict.fromkeys(LOCATION, "")
    for key, (source, written) in sources.found.items():
        value = address_setting(written) if key in SOCKETS else written
        if not isinstance(value, str):
            raise ValueError(f"{source}: {key}: must be text in quotes, not {value!r}")
        location[key] = value
    return location


def with_defaults(location: Mapping[str, str], environ: Mapping[str, str]) -> dict[str, str]:
    """Completes the ``LOCATION`` settings with the addresses and keys of this user's cluster on this host.

    Raises:
        PermissionError: another user owns the run directory.
    """
    if all(location[key] for key in SOCKETS):
        return dict(location)
    defaults = _local_cluster(location, environ)
    return {key: value or defaults.get(key, "") for key, value in location.items()}


def _local_cluster(location: Mapping[str, str], environ: Mapping[str, str]) -> dict[str, str]:
    """Returns the addresses and key directory of this user's local cluster, or the defaults if it is not running."""
    if location["security.group"]:
        return shared_addresses()
    run = Path(location["paths.run"] or chosen_run_directory(environ, os.geteuid()))
    claim(run)
    claim(directory_of_sockets(run))
    addresses = own_addresses(run)
    if started_by_up(environ):
        return addresses
    running = environment_of_running(run)
    if running is None:
        return addresses
    try:
        theirs = with_defaults(configured_location(running), running)
    except (PermissionError, ValueError):  # its file was changed, and the daemons report that
        return addresses
    local = {key: connectable(theirs[key]) for key in SOCKETS if _is_own(connectable(theirs[key]))}
    keys = {} if any(location[key] for key in SOCKETS) else {"security.keys": theirs["security.keys"]}
    return addresses | local | keys


def _is_own(address: str) -> bool:
    """Whether only this host can reach an address, and no other user's process listens there."""
    if len(each_address(address)) > 1:
        return False  # Several heads listen for each other.
    if address.startswith("ipc:///"):
        return True
    port = address.rpartition(":")[2]
    return port.isdecimal() and is_loopback(host_of(address)) and not held_by_others(int(port))


def _is_unused_socket(address: str) -> bool:
    return address.startswith("ipc://") and not listens(Path(address.removeprefix("ipc://")))


def connectable(address: str) -> str:
    """Converts a daemon's bind address to an address to connect to, by replacing a wildcard host with loopback."""
    for wildcard in ("tcp://*:", "tcp://0.0.0.0:"):
        if address.startswith(wildcard):
            return f"tcp://127.0.0.1:{address.removeprefix(wildcard)}"
    if address.startswith("tcp://[::]:"):
        return f"tcp://[::1]:{address.removeprefix('tcp://[::]:')}"
    return address


def started_by_up(environ: Mapping[str, str]) -> bool:
    """Whether this is the environment of a daemon that `seamark up` started."""
    return "SUPERVISOR_ENABLED" in environ and bool(environ.get("SEAMARK_RUN"))


def environment_of_running(run: Path) -> dict[str, str] | None:
    """Returns the environment of this user's running daemons, or None if they use private sockets or are stopped."""
    if all(listens(directory_of_sockets(run) / name) for name in SOCKETS.values()):
        return None
    found = next(supervisord_of(run), None)
    return None if found is None else {**found[1], "SUPERVISOR_ENABLED": "1"}


def supervisord_of(run: Path) -> Iterator[tuple[int, dict[str, str]]]:
    """The process id and environment of each supervisord that ``seamark up`` started for a cluster."""
    for entry in Path("/proc").iterdir():
        if not entry.name.isdigit():
            continue
        try:
            if entry.stat().st_uid != os.geteuid() or b"supervisor.supervisord" not in _words(entry / "cmdline"):
                continue
            pairs = (os.fsdecode(word).partition("=") for word in _words(entry / "environ"))
        except OSError:  # it has just ended
            continue
        environ = {name: value for name, _, value in pairs if name}
        if Path(environ.get("SEAMARK_RUN", "/")) == run and has_directory(int(entry.name), run):
            yield int(entry.name), environ


def held_by_others(port: int, tables: tuple[Path, ...] = (Path("/proc/net/tcp"), Path("/proc/net/tcp6"))) -> bool:
    """Whether another user's process listens on a TCP port of this host, and none of this user's."""
    owners = set()
    for table in tables:
        if table.exists():
            for line in table.read_text().splitlines()[1:]:
                _, local, _, state, _, _, _, uid, *_ = line.split()
                if state == "0A" and int(local.rpartition(":")[2], 16) == port:
                    owners.add(int(uid))
    return bool(owners) and os.geteuid() not in owners


def has_directory(pid: int, path: Path) -> bool:
    """Whether a path is the same directory for another process as for this one.

    A process in a container has other files with the same paths. For a missing directory, its nearest parent counts.
    The answer is True if this user has no permission to look.
    """
    there = path.absolute()
    while not there.exists():
        there = there.parent
    try:
        return os.path.samestat(os.stat(f"/proc/{pid}/root{there}"), there.stat())
    except FileNotFoundError:
        return False
    except OSError:
        return True


def _words(file: Path) -> list[bytes]:
    return file.read_bytes().split(b"\0")
