"""The agent's persistent state: one record per job, from which a restarted agent recovers its jobs.

The directory lies in the state directory: a cleaner of /tmp may remove the run directory while jobs run. Several hosts
may share a state directory (a home directory on NFS), and a host may have several clusters, so the directory is named
after the node and the coordinator. Records name processes. After a reboot these are gone, and the agent removes the
records. That is also why records are not synced to the disk. After an upgrade the processes may still run, but the
agent can't talk to them: it lets them save and end, and then removes their records.
"""

from __future__ import annotations

import contextlib
import hashlib
import logging
import os
import secrets
import shutil
import threading
import time
from pathlib import Path
from urllib.parse import quote

import msgspec
from msgspec import Struct, field

from seamark._base import files
from seamark._protocol.releases import VERSION
from seamarkd.agent.host.leftovers import Leftovers
from seamarkd.agent.rules.state import Job, ProcessId
from seamarkd.common.host_clock import boot_id
from seamarkd.common.json_records import from_json, to_json
from seamarkd.config.directories import private
from seamarkd.errors import StateError
from seamarkd.runtime.daemon_epoch import last_epoch, next_epoch

log = logging.getLogger(__name__)

UNFINISHED = ".tmp"
CODE = ".code"
ASIDE = ".paused"


class JobRecord(Struct):
    """A job of this node, its fork server's socket, and the processes of its TCPStore and its fork server."""

    job: Job
    keeper_socket: str = field(name="keeper")
    store_process: ProcessId = field(default=ProcessId(), name="store_born")
    keeper_process: ProcessId = field(default=ProcessId(), name="keeper_born")


class JobRecords:
    """The records of one agent, one file for each job.

    Args:
        directory: made with mode 0700 if missing: the workers' environment may hold secrets.
        standalone: the jobs end with this process, and no later agent reads their records. These are therefore not
            written, so that no secret stays on the disk after a kill.
    """

    def __init__(self, directory: Path, *, standalone: bool = False) -> None:
        self._directory = private(directory)
        self._is_standalone = standalone

    def write(self, record: JobRecord) -> None:
        """Replaces the job's record. An error goes to the log, and does not stop the job."""
        if self._is_standalone:
            return
        path = self._path(record.job.name)
        try:
            private(self._directory)
            files.write(path, to_json(record), sync="nothing", unfinished=path.with_suffix(UNFINISHED))
        except OSError as error:
            log.error("job %s: can't write its record: %s", record.job.name, error)

    def remove(self, job: str) -> None:
        """Removes the record of a job that has ended on this node."""
        self._path(job).unlink(missing_ok=True)
        self._path(job).with_suffix(UNFINISHED).unlink(missing_ok=True)
        self.digests(job).unlink(missing_ok=True)
        shutil.rmtree(self._errors(job), ignore_errors=True)
        _remove_code(self.code(job))

    def read(self) -> list[JobRecord]:
        """Reads all job records. An unreadable file is logged, skipped and left in place.

        An agent that was killed may have left unfinished files, which are removed.
        """
        for unfinished in self._directory.glob(f"*{UNFINISHED}"):
            unfinished.unlink(missing_ok=True)
        found = []
        for path in sorted(self._directory.glob("*.json")):
            try:
                found.append(from_json(path.read_bytes(), JobRecord))
            except (OSError, msgspec.DecodeError) as error:
                log.error("can't read %s, its job is not recovered: %s", path, error)
        for left in self._directory.glob(f"*{CODE}"):
            if not left.with_suffix(".json").exists():
                _remove_code(left)
        return found

    def digests(self, job: str) -> Path:
        """The file in which the job's workers note the checkpoints that they have hashed."""
        return self._path(job).with_suffix(".digests")

    def code(self, job: str) -> Path:
        """The directory with the job's copy of Seamark (``keeper/server/job_code.py``)."""
        return self._path(job).with_suffix(CODE)

    def set_aside(self, job: str, submission: str, sources: Path) -> None:
        """Lets the directory ``sources``, which has a job's copies of the user's files, outlast the job's stop."""
        aside = self._aside(job, submission)
        try:
            if sources.is_dir() and not sources.is_symlink():
                self.drop_aside(job)
                private(aside.parent)
                sources.rename(aside)
                # The ranks may still read there.
                sources.symlink_to(aside)
        except OSError as error:
            log.error("job %s: can't keep its source files: %s", job, error)

    def take_back(self, job: str, submission: str, sources: Path) -> None:
        """Undoes `set_aside` for a job that starts here again."""
        aside = self._aside(job, submission)
        try:
            if aside.is_dir():
                private(sources.parent)
                aside.rename(sources)
                aside.parent.rmdir()
        except OSError as error:
            log.error("job %s: can't take its source files back: %s", job, error)

    def drop_aside(self, job: str) -> None:
        """Removes what was set aside for any job of this name."""
        if (directory := self._path(job).with_suffix(ASIDE)).exists():
            _remove_code(directory)

    def _aside(self, job: str, submission: str) -> Path:
        return self._path(job).with_suffix(ASIDE) / f"of-{quote(submission, safe='')}"

    def error_file(self, job: str, incarnation: str) -> Path:
        """The file to which a worker may write the exception that ends it."""
        return self._errors(job) / incarnation

    def _errors(self, job: str) -> Path:
        return self._path(job).with_suffix(".errors")

    def _path(self, job: str) -> Path:
        return self._directory / f"{quote(job, safe='')}.json"


def _remove_code(directory: Path) -> None:
    """Removes a job's copy of Seamark on a thread, since on a network file system this would delay heartbeats."""
    # No job has this name, because the names of jobs are quoted.
    removed = directory.with_name(f"@{secrets.token_hex(4)}{CODE}")
    with contextlib.suppress(OSError):
        directory.rename(removed)
        threading.Thread(target=shutil.rmtree, args=(removed, True), name="seamark-remove", daemon=False).start()


LOCK_TIMEOUT = 10.0
"""Seconds to wait for the state directory's lock, which a killed agent holds until it has exited."""
LOCK_INTERVAL = 0.02
NAME_LENGTH = 100


def state_directory_of(state: Path, node: str, coordinator: str) -> Path:
    """The directory of a node's agent.

    Args:
        state: the state directory.
        node: the node's name.
        coordinator: the address of the cluster's coordinator, as ``lasting_name`` has it.
    """
    suite = hashlib.blake2b(f"{node} {coordinator}".encode(), digest_size=4).hexdigest()
    path = state / "agents" / f"{quote(node, safe='')[:NAME_LENGTH]}-{suite}"
    while path.is_symlink():
        path = path.parent / os.readlink(path)
    return path


def keep_for(state: Path, node: str, former: str, coordinator: str) -> None:
    """Links an agent's state directory to its path under a new coordinator, so that the agent keeps its workers.

    No agent may use the directory now. The arguments are those of ``state_directory_of``.
    """
    present, other = (state_directory_of(state, node, address) for address in (former, coordinator))
    if present == other or not present.exists():
        return
    if other.exists():
        # The other coordinator may remember a higher epoch of this agent.
        next_epoch(present / "epoch", last_epoch(other / "epoch"))
        shutil.rmtree(other)
    other.symlink_to(present.name)


class StateDirectory:
    """The directory of one agent, locked while the agent runs.

    Opening it may take minutes, if jobs of another release have to save first.

    Args:
        path: the directory; made if missing.
        run: the agent's run directory, by which it finds the processes of its jobs.
        boot: the host's boot id.

    Raises:
        StateError: another agent uses the directory.
    """

    def __init__(self, path: Path, run: Path, boot: str = "") -> None:
        self.path = private(path)
        self._lock = _locked(path)
        boot = boot or boot_id()
        noted_boot = _read(path / "boot")
        noted_release = _read(path / "release")
        if noted_boot and noted_boot != boot:
            log.info("this host was rebooted: the processes of its jobs are gone")
            (path / "draining").unlink(missing_ok=True)
            self._remove_records()
        elif noted_boot and noted_release != VERSION:
            for job in sorted(Leftovers(f"ipc://{run}/agent", run, ()).stop()):
                log.warning("job %s ran under another release than %s, and was stopped on this node", job, VERSION)
            self._remove_records()
        if noted_release != VERSION:
            files.write(path / "release", VERSION.encode())
        (path / "boot").write_text(boot)
        self.epoch = next_epoch(path / "epoch")
        """The agent's epoch, which increases with every start."""

    def close(self) -> None:
        """Unlocks the directory."""
        os.close(self._lock)

    def _remove_records(self) -> None:
        records = JobRecords(self.path / "jobs")
        for record in records.read():
            records.remove(record.job.name)


def _read(path: Path) -> str:
    return path.read_text() if path.exists() else ""


def _locked(directory: Path) -> int:
    descriptor = os.open(directory / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    deadline = time.monotonic() + LOCK_TIMEOUT
    while files.lock(descriptor) == "held":
        if time.monotonic() > deadline:
            os.close(descriptor)
            raise StateError(
                f"{directory} is used by another agent of this node that is still running: stop that agent, or "
                "give this one another name (agent.node) or state directory (paths.state)"
            )
        time.sleep(LOCK_INTERVAL)
    return descriptor
