"""Chooses the daemons that the pages show: those of the cluster, or those of a job that runs without one."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from seamark._protocol.keys import Key
from seamarkd.config.addresses import connectable, on_loopback
from seamarkd.config.directories import standalone_directory
from seamarkd.config.settings import Settings
from seamarkd.remote.addresses import accepts_connections
from seamarkd.standalone_jobs import events_address_of, lighthouse_address_of, running_jobs

ELSEWHERE = "A job on several hosts is shown on its master, and seamark why shows the jobs that have ended"


class Target(NamedTuple):
    """The addresses of the daemons to show. ``job`` is the name of a standalone job, and empty for the cluster."""

    coordinator: str
    lighthouse: str
    events: str
    key: Key | None = None
    job: str = ""


class Choice(NamedTuple):
    """The daemons to show, and a note on the other jobs.

    Attributes:
        nothing: if not empty, it says that no daemons are there to show, which is no problem.
    """

    target: Target
    note: str = ""
    nothing: str = ""


class Targets:
    """Looks for the daemons to show. ``job`` names the only standalone job that may be shown."""

    def __init__(self, settings: Settings, job: str = "") -> None:
        addresses = settings.coordinator.address, settings.lighthouse.address, connectable(settings.lighthouse.events)
        self.cluster, self._job = Target(*addresses, settings.key_for_questions()), job
        self._own = [connectable(address) for address in addresses[:2]]
        self._is_of_cluster = not job and not all(map(on_loopback, self._own))

    def look(self, shown: Target) -> Choice:
        """Returns what to show after ``shown``. Once a cluster has run, the page stays with it, to show its faults."""
        self._is_of_cluster = self._is_of_cluster or (not self._job and any(map(accepts_connections, self._own)))
        if self._is_of_cluster:
            return Choice(self.cluster)
        return choose(running_jobs(standalone_directory()), shown, self._job)


def choose(running: Mapping[str, str], shown: Target, wanted: str = "") -> Choice:
    """Chooses one of the ``running`` jobs, which are given newest first. A job is shown until it ends."""
    job = wanted or (shown.job if shown.job in running else next(iter(running), ""))
    others = ", ".join(name for name in running if name != job)
    note = others and f"Other jobs run on this host: {others}. To show one, run: seamark-web --job NAME"
    if job not in running:
        nothing = f"The job {job} does not run" if job else "No job and no cluster is running"
        return Choice(shown, note, f"{nothing} on this host. {ELSEWHERE}")
    address = running[job]
    return Choice(Target(address, lighthouse_address_of(address), events_address_of(address), job=job), note)
