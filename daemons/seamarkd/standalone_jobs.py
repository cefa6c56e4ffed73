"""How other processes find the daemons of a running standalone job."""

from __future__ import annotations

import contextlib
from pathlib import Path

from seamark._protocol.default_addresses import listens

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


def running_jobs(home: Path) -> dict[str, str]:
    """The coordinators' addresses of the running jobs in the directory of all standalone jobs, newest first."""
    found = []
    for path in home.glob(f"*/{ADDRESS_FILE}"):
        # The job may end meanwhile.
        with contextlib.suppress(FileNotFoundError):
            found.append((path.stat().st_mtime, path.parent.name, running_coordinator(path.parent)))
    return {job: address for _, job, address in sorted(found, reverse=True) if address}


def events_address_of(coordinator: str) -> str:
    """The address of the lighthouse's events, for the coordinator's address of a standalone job."""
    return f"{coordinator.removesuffix('coordinator')}events"


def lighthouse_address_of(coordinator: str) -> str:
    """The lighthouse's address, for the coordinator's address of a standalone job."""
    return f"{coordinator.removesuffix('coordinator')}lighthouse"
