"""How other processes find the daemons of a running standalone job."""

from __future__ import annotations

from pathlib import Path

from seamark.protocol.default_addresses import listens

ADDRESS_FILE = "coordinator.address"
"""The file with the coordinator's address, in the job's directory. It is removed when the job ends."""


def run_directory_of(address: Path) -> Path | None:
    """The run directory according to an ``ADDRESS_FILE``; None if the file is missing or incomplete."""
    try:
        scheme, _, path = address.read_text().partition("://")
    except FileNotFoundError:
        return None
    return Path(path).parent if scheme == "ipc" and path.endswith("/coordinator") else None


def running_coordinator(state: Path) -> str:
    """The address of the coordinator of the standalone job in a directory; empty if it does not run."""
    directory = run_directory_of(state / ADDRESS_FILE)
    runs = directory is not None and listens(directory / "coordinator")
    return f"ipc://{directory}/coordinator" if runs else ""


def lighthouse_address_of(coordinator: str) -> str:
    """The lighthouse's address, for the coordinator's address of a standalone job."""
    return f"{coordinator.removesuffix('coordinator')}lighthouse"
