"""The agent's persistent state: one record per job, from which a restarted agent recovers its jobs.

The directory lies in the state directory: a cleaner of /tmp may remove the run directory while jobs run. Several hosts
may share a state directory (a home directory on NFS), and a host may have several clusters, so the directory is named
after the node and the coordinator. Records name processes. After a reboot these are gone, and the agent removes the
records. That is also why records are not synced to the disk.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import hashlib
import logging
import os
import re
import secrets
import shutil
import stat
import threading
import time
from pathlib import Path
from urllib.parse import quote

import msgspec
from msgspec import Struct, field

from seamarkd.agent.host.processes import lives
from seamarkd.agent.keeper.base.processes import start_time
from seamarkd.agent.rules.state import Job, ProcessId
from seamarkd.common.host_clock import boot_id
from seamarkd.common.json_records import from_json, to_json
from seamarkd.config.directories import private
from seamarkd.errors import StateError
from seamarkd.runtime.daemon_epoch import last_epoch, next_epoch

log = logging.getLogger(__name__)

UNFINISHED = ".tmp"
CODE = ".code"
SNAPSHOTS = Path("/dev/shm") / f"seamark-{os.geteuid()}"
"""Snapshot directory used only by release 0.2.0. Later releases use the job's memory (``keeper/base/memory.py``)."""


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
        self._directory, self._is_standalone = private(directory), standalone
        self._suite = hashlib.blake2b(os.fsencode(directory), digest_size=8).hexdigest()
        owner = f"-{_pid_namespace()}-{os.getpid()}-{start_time(os.getpid())}" if standalone else ""
        self._snapshots = SNAPSHOTS / f"{self._suite}{owner}"

    def write(self, record: JobRecord) -> None:
        """Replaces the job's record. An error goes to the log, and does not stop the job."""
        if self._is_standalone:
            return
        path = self._path(record.job.name)
        temporary = path.with_suffix(UNFINISHED)
        try:
            private(self._directory)
            temporary.write_bytes(to_json(record))
            os.rename(temporary, path)
        except OSError as error:
            log.error("job %s: can't write its record: %s", record.job.name, error)

    def remove(self, job: str) -> None:
        """Removes the record of a job that has ended on this node."""
        self._path(job).unlink(missing_ok=True)
        self._path(job).with_suffix(UNFINISHED).unlink(missing_ok=True)
        self.digests(job).unlink(missing_ok=True)
        shutil.rmtree(self._errors(job), ignore_errors=True)
        _remove_code(self.code(job))
        # A killed run in another container has the same records, but another process in the name.
        for snapshots in list(SNAPSHOTS.glob(f"{self._suite}*")):
            _remove_snapshots(snapshots / self.snapshots(job).name)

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
        for left in self._snapshots.glob("*"):
            if not self._directory.joinpath(f"{left.name}.json").exists():
                _remove_snapshots(left)
        remove_snapshots_of_killed_runs()
        return found

    def digests(self, job: str) -> Path:
        """The file in which the job's workers note the checkpoints that they have hashed."""
        return self._path(job).with_suffix(".digests")

    def code(self, job: str) -> Path:
        """The directory with the job's copy of Seamark (``keeper/server/job_code.py``)."""
        return self._path(job).with_suffix(CODE)

    def snapshots(self, job: str) -> Path:
        """The directory in which ranks of release 0.2.0 keep the job's snapshots."""
        return self._snapshots / quote(job, safe="")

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


def remove_snapshots_of_killed_runs() -> None:
    """Removes snapshots that killed standalone runs left in shared memory. Directory names identify their owners."""
    with contextlib.suppress(OSError):
        status = SNAPSHOTS.lstat()
        # Each user can make a directory or a link of this name.
        if not stat.S_ISDIR(status.st_mode) or status.st_uid != os.geteuid():
            return
        for path in list(SNAPSHOTS.iterdir()):
            # A process of another container can't be seen from here, so nothing proves that it has ended.
            owner = re.fullmatch(rf"[0-9a-f]{{16}}-{_pid_namespace()}-([0-9]+)-([0-9]+)", path.name)
            if owner and not lives(ProcessId(int(owner[1]), int(owner[2]))):
                shutil.rmtree(path, ignore_errors=True)
                with contextlib.suppress(OSError):  # other runs still have theirs
                    SNAPSHOTS.rmdir()


def _pid_namespace() -> int:
    return os.stat("/proc/self/ns/pid").st_ino


def _remove_snapshots(directory: Path) -> None:
    shutil.rmtree(directory, ignore_errors=True)
    for parent in (directory.parent, directory.parent.parent):
        # Other jobs may still have theirs.
        with contextlib.suppress(OSError):
            parent.rmdir()


LOCK_TIMEOUT = 10.0
"""Seconds to wait for the state directory's lock, which a killed agent holds until it has exited."""
LOCK_INTERVAL = 0.02
NAME_LENGTH = 100
IN_RUN_DIRECTORY = ("epoch", "draining", "jobs/*.json")
"""The files that agents of release 0.1.0 keep in their run directory."""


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

    Args:
        path: the directory; made if missing.
        run: the agent's run directory, where release 0.1.0 kept these files.
        boot: the host's boot id.

    Raises:
        StateError: another agent uses the directory.
    """

    def __init__(self, path: Path, run: Path, boot: str = "") -> None:
        self.path = private(path)
        self._lock = _locked(path)
        boot = boot or boot_id()
        noted = path / "boot"
        if not noted.exists():
            _move_older(run, path)
        elif noted.read_text() != boot:
            log.info("this host was rebooted: the processes of its jobs are gone")
            (path / "draining").unlink(missing_ok=True)
            records = JobRecords(path / "jobs")
            for record in records.read():
                records.remove(record.job.name)
        noted.write_text(boot)
        self.epoch = next_epoch(path / "epoch")
        """The agent's epoch, which increases with every start."""

    def close(self) -> None:
        """Unlocks the directory."""
        os.close(self._lock)


def _locked(directory: Path) -> int:
    descriptor = os.open(directory / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    deadline = time.monotonic() + LOCK_TIMEOUT
    while True:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            if time.monotonic() > deadline:
                os.close(descriptor)
                raise StateError(
                    f"{directory} is used by another agent of this node that is still running: stop that agent, or "
                    "give this one another name (agent.node) or state directory (paths.state)"
                ) from None
            time.sleep(LOCK_INTERVAL)
        except OSError as error:
            if error.errno not in (errno.ENOLCK, errno.EOPNOTSUPP):
                raise
            return descriptor  # a network file system without locks
        else:
            return descriptor


def _move_older(run: Path, state: Path) -> None:
    """Migrates the state files of release 0.1.0 from the run directory to the state directory.

    The old job records are deleted, because they contain environment variables and no agent would remove them later.
    """
    for old in (path for pattern in IN_RUN_DIRECTORY for path in run.glob(pattern)):
        new = state / old.relative_to(run)
        private(new.parent)
        new.write_bytes(old.read_bytes())
        if old.parent != run:
            old.unlink()
