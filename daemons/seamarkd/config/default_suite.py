"""Facts about a user's default cluster on this host, which ``seamark._protocol.own_cluster`` finds."""

from __future__ import annotations

import os
from pathlib import Path

import psutil

from seamark._protocol.default_addresses import SOCKETS, directory_of_sockets, listens, own_addresses
from seamark._protocol.interfaces import each_address
from seamark._protocol.own_cluster import held_by_others

DEFAULT_NAME = "tcp://127.0.0.1:29712"
"""The name of a default cluster. The stored records of its agents are in a directory named by a hash of this string."""
HEAD_PORT = 29712
"""The usual port of the coordinator of a cluster with several hosts."""


def other_owner_of_head() -> int | None:
    """Returns the user id of another user whose cluster has this host as its head; None if there is none."""
    if not held_by_others(HEAD_PORT):
        return None
    for process in psutil.process_iter(["uids", "cmdline"]):
        programs = map(os.path.basename, (process.info["cmdline"] or [])[:2])
        uids = process.info["uids"]
        if "seamark-coordinator" in programs and uids and uids.effective != os.geteuid():
            return int(uids.effective)
    return None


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

    It does not change when the run directory of a default cluster moves, or when a cluster gets another head.
    """
    coordinator = each_address(coordinator)[0]
    default = own_addresses(run)["coordinator.address"]
    return DEFAULT_NAME if coordinator == default else coordinator


def has_no_suite(coordinator: str, run: Path) -> bool:
    """Whether the settings name no cluster, and the user's default cluster is not running either."""
    is_default = coordinator == own_addresses(run)["coordinator.address"]
    return is_default and not any(listens(directory_of_sockets(run) / name) for name in SOCKETS.values())
