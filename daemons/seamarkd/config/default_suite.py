"""Finds the addresses of a user's own cluster on this host if none are configured.

By default the daemons listen on unix sockets in a private directory. A running cluster may have other addresses: those
that its ``seamark up`` had, or TCP ports if release 0.1.0 started it. A cluster of another user is never used.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from pathlib import Path

from seamark.protocol.default_addresses import (
    SESSION_DIRECTORIES,
    SOCKETS,
    directory_of_sockets,
    listens,
    own_addresses,
)
from seamark.protocol.interfaces import each_address
from seamarkd.config.directories import has_directory

TCP_OF_0_1_0 = {
    "lighthouse.address": "tcp://127.0.0.1:29710",
    "lighthouse.events": "tcp://127.0.0.1:29711",
    "coordinator.address": "tcp://127.0.0.1:29712",
}
"""The default addresses of release 0.1.0."""
SOCKETS_VARIABLE = "SEAMARK_SOCKETS"
"""Environment variable that ``seamark up`` sets to ``private`` for the daemons. Release 0.1.0 did not set it."""


def default_addresses(run: Path, environ: Mapping[str, str]) -> dict[str, str]:
    """Returns the addresses that a daemon or command uses if none are configured, keyed by setting name."""
    if started_by_up(environ) and SOCKETS_VARIABLE not in environ:
        return dict(TCP_OF_0_1_0)
    return own_addresses(run)


def never_had_suite(coordinator: str, run: Path, state: Path) -> bool:
    """Whether ``seamark up`` was never called for the cluster with this address, run directory and state directory.

    ``lighthouse.epoch`` is no evidence: ``seamark-lighthouse`` also runs alone, for replica groups. Nor is an empty
    directory for logs, because commands such as ``seamark doctor`` create it.
    """
    if coordinator != own_addresses(run)["coordinator.address"]:
        return False
    traces = ("coordinator.epoch", "coordinator.db", "agents", "log/*")
    return not any(any(state.glob(name)) for name in traces)


def lasting_name(coordinator: str, run: Path) -> str:
    """The name of a cluster in an agent's records: the address of its first head.

    It does not change when a default cluster moves from TCP to sockets, or when a cluster gets another head.
    """
    coordinator = each_address(coordinator)[0]
    default = own_addresses(run)["coordinator.address"]
    return TCP_OF_0_1_0["coordinator.address"] if coordinator == default else coordinator


def started_by_up(environ: Mapping[str, str]) -> bool:
    """Whether this is the environment of a daemon that `seamark up` started."""
    return "SUPERVISOR_ENABLED" in environ and bool(environ.get("SEAMARK_RUN"))


def environment_of_running(run: Path, state: Path | None) -> dict[str, str] | None:
    """Returns the environment of this user's running daemons, or None if they use private sockets or are stopped."""
    if all(listens(directory_of_sockets(run) / name) for name in SOCKETS.values()):
        return None
    found = next(supervisord_of(run, state), None)
    return None if found is None else {**found[1], "SUPERVISOR_ENABLED": "1"}


def supervisord_of(run: Path, state: Path | None) -> Iterator[tuple[int, dict[str, str]]]:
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
        if is_of_suite(environ, run, state) and has_directory(int(entry.name), Path(environ["SEAMARK_RUN"])):
            yield int(entry.name), environ


def is_of_suite(environ: Mapping[str, str], run: Path, state: Path | None) -> bool:
    """Whether a supervisord with this environment belongs to the cluster with these directories.

    Release 0.1.0 had its sockets in the directory of the user's session, if there was one.
    """
    its_run = Path(environ.get("SEAMARK_RUN", "/"))
    in_session = its_run.is_relative_to(SESSION_DIRECTORIES) and environ.get("SEAMARK_STATE") == str(state)
    return its_run == run or in_session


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


def _words(file: Path) -> list[bytes]:
    return file.read_bytes().split(b"\0")


def has_no_suite(coordinator: str, run: Path) -> bool:
    """Whether the settings name no cluster, and the user's default cluster is not running either."""
    is_default = coordinator == own_addresses(run)["coordinator.address"]
    return is_default and not any(listens(directory_of_sockets(run) / name) for name in SOCKETS.values())
