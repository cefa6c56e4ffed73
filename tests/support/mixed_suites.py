"""A suite whose daemons are of different releases of Seamark, and a released one to take them from."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import zipfile
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from importlib.metadata import version
from pathlib import Path
from typing import Any

import pytest
from packaging.version import Version

from support.released import released_wheel
from support.standalone import Run, descendants_of, wait_for
from support.suite import Suite

DAEMONS = ("lighthouse", "coordinator", "agent")


def skip_if_early_releases_cannot_run() -> None:
    if not hasattr(os, "pidfd_open"):
        pytest.skip("releases before 0.3.0 need os.pidfd_open, which this build of Python lacks")
    if Version(version("torch")) < Version("2.7"):
        pytest.skip("release 0.1.0 does not run with this torch")


def install(place: Path, release: str = "0.1.0") -> Path:
    """A release, unpacked into this directory from its wheel."""
    skip_if_early_releases_cannot_run()
    with zipfile.ZipFile(released_wheel(release)) as files:
        files.extractall(place)
    return place


LATE_REPORT = "JobProgress: Object contains unknown field"
"""An agent sent a newer field to a coordinator of this release, which was then replaced by one of the first release.
The next report follows a second later."""


class Mixed(Suite):
    """A suite without supervisord: each daemon is started here, from this checkout or from the release.

    Args:
        home: as a suite's.
        release: where the older release is installed.
        keys: whether it uses keys.
    """

    def __init__(self, home: Path, release: Path, *, keys: bool = False) -> None:
        super().__init__(home, agents=1, keys=keys)
        self._release = release
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._old: dict[str, bool] = {}

    def of_release(self) -> dict[str, str]:
        """The environment of whatever is to be of the older release."""
        return self.env | {"PYTHONPATH": str(self._release)}

    def become(self, old: Collection[str]) -> None:
        """From now on these daemons are of the older release, and the others of today: jobs go on."""
        changed = [role for role in DAEMONS if self._old.get(role) is not (role in old)]
        for role in changed:
            if role in self._processes:
                self._stop(role, signal.SIGHUP)
            self._start(role, old=role in old)
        if changed:
            self.wait_healthy()

    def _start(self, role: str, *, old: bool) -> None:
        self._old[role] = old
        log = self.state / "log" / f"{role}.log"
        log.parent.mkdir(parents=True, exist_ok=True)
        program = f"from seamarkd.{role}.main import main; main()"
        with log.open("a") as output:
            self._processes[role] = subprocess.Popen(
                [sys.executable, "-c", program],
                cwd=self.home,
                env=self.of_release() if old else self.env,
                stdout=output,
                stderr=subprocess.STDOUT,
            )

    def train(self, home: Path, *arguments: str, old: bool, **more: Any) -> Run:
        """A training on two ranks; ``old``: its launcher and its ranks' library are of the older release."""
        env = self.of_release() if old else self.env
        return Run(home, "--nproc-per-node", "2", env=env, arguments=arguments, quiet=not old, **more)

    def logs(self) -> str:
        """All of them, whole."""
        return "\n".join(f"--- {path.name}\n{path.read_text()}" for path in sorted((self.state / "log").glob("*.log")))

    def unread(self) -> str:
        """What a daemon could not read of what another one has sent it, and what else it fell over."""
        lines = [line for line in self.logs().splitlines() if "dropped a frame" in line or "Traceback" in line]
        status = self.status()
        on_its_way = [line for line in lines if LATE_REPORT in line]
        if on_its_way:
            lines = [line for line in lines if line not in on_its_way]
            status["coordinator"]["dropped"].pop("fields")
        for role in ("lighthouse", "coordinator"):
            # What a launcher was sent that had ended already is counted there, too.
            lines += [f"{role}: {reason}" for reason in status[role]["dropped"] if not reason.startswith("send:")]
        return "\n".join(lines)

    def end(self) -> None:
        """Ends the agent's jobs, and all daemons."""
        for role in reversed(DAEMONS):
            if role in self._processes:
                self._stop(role, signal.SIGTERM)

    def _stop(self, role: str, signum: int) -> None:
        process = self._processes.pop(role)
        process.send_signal(signum)
        try:
            process.wait(40.0)
        finally:
            process.kill()
            process.wait()


@contextmanager
def mixed(home: Path, release: Path, old: Collection[str], *, keys: bool = False) -> Iterator[Mixed]:
    """One that leaves nothing behind."""
    made = Mixed(home, release, keys=keys)
    try:
        made.become(old)
        yield made
    finally:
        made.end()
    wait_for("processes of the suite to end", lambda: not descendants_of(str(home)), 20.0)
