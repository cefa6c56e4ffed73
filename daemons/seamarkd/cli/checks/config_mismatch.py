"""Detects running daemons that don't match the configuration, for example after the file was edited."""

from __future__ import annotations

from collections.abc import Sequence

import psutil

from seamarkd.remote.zmtp_greeting import Mechanism


def unix_addresses(pid: int) -> set[str]:
    """The ``ipc://`` addresses at which a process listens; none if it has ended."""
    try:
        connections = psutil.Process(pid).net_connections("unix")
    except psutil.Error:
        return set()
    return {f"ipc://{connection.laddr}" for connection in connections if str(connection.laddr).startswith("/")}


def listens_on(pid: int, port: int) -> bool:
    """Whether a process listens on this TCP port."""
    try:
        connections = psutil.Process(pid).net_connections("tcp") if pid else []
    except psutil.Error:
        return False
    return any(found.status == psutil.CONN_LISTEN and found.laddr.port == port for found in connections)


def address_mismatch(daemon: str, pid: int, configured: Sequence[str]) -> str:
    """Returns an error message if a daemon listens on none of its configured unix sockets, else an empty string."""
    actual = unix_addresses(pid)
    wanted = [address for address in configured if address.startswith("ipc://")]
    if not actual or not wanted or actual.intersection(wanted):
        return ""
    return (
        f"your {daemon} runs at {min(actual)}, but this configuration says {wanted[0]}: seamark down stops that "
        "cluster and its jobs; then seamark up starts this one"
    )


def key_mismatch(role: str, address: str, has_keys: bool, mechanism: Mechanism) -> str:
    """Returns an error message if a daemon and the configuration disagree on using keys, else an empty string."""
    if has_keys and mechanism == "NULL":
        return (
            f"the running {role} at {address} has no keys, but security.keys is set: run seamark down, then seamark up "
            "(after seamark down --keep-jobs the jobs continue)"
        )
    if not has_keys and mechanism == "CURVE":
        return (
            f"the running {role} at {address} has keys, but this configuration has none: set security.keys to the "
            "directory that the daemon was started with (--config, SEAMARK_SECURITY_KEYS)"
        )
    return ""
