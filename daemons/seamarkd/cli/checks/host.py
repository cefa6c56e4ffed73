"""Checks of ``seamark doctor``: directories, keys, limits, versions, GPUs and health of this host."""

from __future__ import annotations

import asyncio
import importlib.util
import os
import platform
import re
import resource
import shutil
import stat
import subprocess
import sys
from collections.abc import Iterable
from contextlib import suppress
from importlib.metadata import PackageNotFoundError, requires, version
from pathlib import Path

import psutil
import zmq

from seamark._base.shell import shell_word
from seamark._base.system_calls import why_unsupported
from seamark._torch.nccl import why_too_old
from seamarkd.agent.health import Finding, nvidia_devices, probe
from seamarkd.cli.checks.check import Check, Level
from seamarkd.cli.checks.suite_access import ADVICE, Access, Reach
from seamarkd.common.counts import counted
from seamarkd.config.settings import HEALTH_CHECKS, Settings, SettingsError
from seamarkd.config.slots import Gpus, automatic_slots
from seamarkd.errors import StateError

OPEN_FILES = 4_096
"""Required open-file limit. A lighthouse needs one or two files per node, and a fork server several per worker."""
PROCESSES = 1_024
KERNEL_TESTED = (6, 1)
KERNEL_EXIT_INFO = (6, 15)
"""Since this version, a pidfd gives the exit status of a process that is not a child of its reader (PIDFD_GET_INFO)."""
PACKAGES = {"torch": (2, 6), "pyzmq": (26,)}
NETWORK_FILES = ("nfs", "lustre", "cifs", "smb", "gpfs", "beegfs", "ceph", "glusterfs", "fuse.sshfs", "afs", "9p")
MEMORY_FILES = ("tmpfs", "ramfs")


def directories(settings: Settings) -> list[Check]:
    """Checks that the run, state and log directories are private and writable, and that state is on a local disk."""
    mounts = [(part.mountpoint, part.fstype) for part in psutil.disk_partitions(all=True)]
    checks = []
    for name in ("run", "state", "log"):
        try:
            path: Path = getattr(settings, f"{name}_directory")
        except (OSError, StateError) as error:
            checks.append(
                Check("problem", f"{name} directory: {error}", f"set paths.{name} to a directory of your own")
            )
            continue
        kind = file_system(path.resolve(), mounts)
        checks.append(directory_check(name, path, path.stat().st_mode, os.access(path, os.W_OK | os.X_OK), kind))
    return checks


def file_system(path: Path, mounts: Iterable[tuple[str, str]]) -> str:
    """Returns the file system type of ``path``, from the last mount at the deepest mount point that contains it."""
    kind, deepest = "", -1
    for mountpoint, fstype in mounts:
        if path.is_relative_to(mountpoint) and len(Path(mountpoint).parts) >= deepest:
            kind, deepest = fstype, len(Path(mountpoint).parts)
    return kind


def directory_check(name: str, path: Path, mode: int, writable: bool, kind: str) -> Check:
    """Checks one directory, given its permission bits ``mode`` and its file system type ``kind``."""
    where = f"{name} directory {path}"
    if not writable:
        return Check(
            "problem",
            f"{where}: not writable",
            f"chmod u+wx {shell_word(path)}, or set paths.{name} to another directory",
        )
    if stat.S_IMODE(mode) & 0o077:
        return Check(
            "problem", f"{where}: open to other users (mode {stat.S_IMODE(mode):o})", f"chmod 700 {shell_word(path)}"
        )
    if name == "state" and kind.startswith(NETWORK_FILES):
        return Check(
            "problem",
            f"{where}: on a network file system ({kind}), where locks and fsync are not reliable",
            "set paths.state to a directory on a disk of this host",
        )
    if name == "state" and kind.startswith(MEMORY_FILES):
        return Check(
            "warning",
            f"{where}: in memory ({kind}), so a reboot deletes the jobs",
            "set paths.state to a directory on a disk",
        )
    return Check("ok", f"{where}: private, writable, {kind or 'unknown file system'}")


def keys(settings: Settings) -> Check:
    """Whether the directory of keys is safe and has a key for this user."""
    directory = settings.keys_directory
    if directory is None:
        if settings.security.insecure:
            return Check("warning", "keys: none, and --insecure: everyone who reaches the daemons can control the jobs")
        return Check("ok", "keys: none")
    try:
        key = settings.key_for_questions()
    except SettingsError as error:
        return Check("problem", f"keys: {error}")
    assert key is not None
    if key.role == "node":
        return Check("ok", f"keys: {directory}, for node {key.name}; commands for jobs need an operator's key")
    return Check("ok", f"keys: {directory}, yours is {key.name}")


def access_check(found: Access) -> Check:
    """Who can run programs on this host through the cluster, and as which user."""
    # A network is only a warning: the user allowed it with --insecure.
    levels: dict[Reach, Level] = {"user": "ok", "group": "ok", "keys": "ok", "host": "problem", "network": "warning"}
    level = levels[found.reach]
    return Check(level, f"access: {found.sentence}", "" if level == "ok" else ADVICE)


def files_limit(soft: int, hard: int) -> Check:
    if soft == resource.RLIM_INFINITY or soft >= OPEN_FILES:
        return Check("ok", f"open files: {_limit(soft)}")
    if hard == resource.RLIM_INFINITY or hard >= OPEN_FILES:
        text = f"open files: {soft}, {OPEN_FILES} are needed"
        return Check("warning", text, f"run ulimit -n {OPEN_FILES} before seamark up (the hard limit allows it)")
    text = f"open files: {soft}, at most {hard}; {OPEN_FILES} are needed"
    return Check("problem", text, "raise nofile in /etc/security/limits.conf, or LimitNOFILE= of the service")


def processes_limit(soft: int) -> Check:
    if soft == resource.RLIM_INFINITY or soft >= PROCESSES:
        return Check("ok", f"processes: {_limit(soft)}")
    text = f"processes and threads: {soft}, {PROCESSES} are needed"
    return Check("warning", text, f"run ulimit -u {PROCESSES}, or raise nproc in /etc/security/limits.conf")


def _limit(value: int) -> str:
    return "unlimited" if value == resource.RLIM_INFINITY else str(value)


def kernel(release: str) -> Check:
    """Whether the kernel allows the system calls that Seamark needs, and is of a version that was tested."""
    if why := why_unsupported():
        return Check("problem", *why.rsplit(": ", 1))
    number = numbers(release)
    if number < KERNEL_TESTED:
        return Check(
            "warning", f"kernel {release}: not tested below 6.1", "use a newer kernel, or try seamark run --standalone"
        )
    if number < KERNEL_EXIT_INFO:
        return Check("ok", f"kernel {release} (exit statuses through pidfds need 6.15)")
    return Check("ok", f"kernel {release}")


def versions() -> list[Check]:
    """The versions of Python and of the main packages, without importing the large ones."""
    checks = [Check("ok", f"python {platform.python_version()}")]
    for name, oldest in PACKAGES.items():
        try:
            installed: str | None = version(name)
        except PackageNotFoundError:
            installed = None
        checks.append(package_check(name, installed, oldest))
    checks.append(Check("ok", f"libzmq {zmq.zmq_version()}"))
    return checks


def nccl(found: str) -> list[Check]:
    """Checks that NCCL version ``found`` supports in-process restarts. Returns no checks if ``found`` is empty."""
    if not found:
        return []
    if why := why_too_old(numbers(found)):
        return [Check("warning", why, "upgrade torch; until then each failure restarts all processes of a job on GPUs")]
    return [Check("ok", f"NCCL {found}")]


def nccl_of_torch(gpus: Gpus) -> str:
    """Returns the NCCL version that torch was built with.

    Returns an empty string if torch has no NCCL, or if its metadata pins no version and this host has no GPUs.
    """
    with suppress(PackageNotFoundError):
        for requirement in requires("torch") or ():
            if pinned := re.match(r"nvidia-nccl-cu\d+ *\(?== *([\d.]+)", requirement):
                return pinned[1]
    if not gpus.installed:
        return ""
    # Builds of conda or from source tell it only when they are imported, which takes seconds.
    command = [sys.executable, "-c", "import torch; print(*torch.cuda.nccl.version()[:3], sep='.')"]
    return subprocess.run(command, capture_output=True, text=True).stdout.strip()


def package_check(name: str, installed: str | None, oldest: tuple[int, ...]) -> Check:
    """Whether a package is installed in a version that Seamark supports."""
    advice = f"{shell_word(sys.executable)} -m pip install '{name}>={'.'.join(map(str, oldest))}'"
    if installed is None:
        return Check("problem", f"{name}: not installed for {sys.executable}", advice)
    if numbers(installed) < oldest:
        return Check("problem", f"{name} {installed}: too old", advice)
    return Check("ok", f"{name} {installed}")


def numbers(text: str) -> tuple[int, ...]:
    """The numbers at the beginning of a version: (2, 6, 0) for ``2.6.0+cu124``."""
    found = re.match(r"[0-9]+(\.[0-9]+)*", text)
    return tuple(map(int, found[0].split("."))) if found else ()


def supervisor() -> Check:
    beside = Path(sys.executable).parent / "supervisord"
    found = str(beside) if os.access(beside, os.X_OK) else shutil.which("supervisord")
    if found:
        return Check("ok", f"supervisord: {found}")
    return Check("problem", "supervisord: not found", f"{shell_word(sys.executable)} -m pip install supervisor")


def health(settings: Settings) -> list[Check]:
    """Runs the agent's configured health checks, and also the built-in checks that are not configured."""
    if why_unsupported():
        return []  # the check of the kernel reports it
    configured = settings.agent.health_checks
    checks = [*configured, *(check for check in HEALTH_CHECKS if check not in configured)]
    try:
        directories = [settings.state_directory, settings.run_directory]
    except (OSError, StateError):
        return []  # the check of the directories reports it
    found = [
        health_check(finding, configured=finding.check in configured)
        for finding in asyncio.run(probe(checks, directories, settings.agent.health_timeout))
    ]
    if nvidia_devices() and importlib.util.find_spec("pynvml") is None:
        cure = f"{shell_word(sys.executable)} -m pip install nvidia-ml-py"
        found.append(Check("warning", "health check gpu: can't query the driver for memory and NVLink errors", cure))
    return found


def health_check(finding: Finding, *, configured: bool) -> Check:
    """Converts the result of a health check to a ``Check``.

    A failed check is a problem if it is configured, because the node then accepts no jobs. Otherwise it is a warning.
    """
    name = f"health check {finding.check}"
    if not finding.problem:
        return Check("ok", f"{name}: passes" if configured else f"{name}: passes, not configured")
    if configured:
        return Check("problem", f"{name}: {finding.problem}", "this node takes no jobs until the check passes")
    return Check("warning", f"{name}: {finding.problem}", "add it to agent.health_checks to keep jobs off this node")


def gpus_and_slots(configured: int, gpus: Gpus, processors: int) -> list[Check]:
    """Reports the GPUs visible to workers, and the number of worker slots that an agent on this host would have."""
    count = configured or automatic_slots(gpus, processors)
    if configured:
        why = "agent.slots"
    elif gpus.visible:
        why = "one for each GPU"
    else:
        why = f"no GPUs and {counted(processors, 'CPU')}"
    selected = f", {gpus.variable} selects {gpus.visible} of them" if gpus.variable else ""
    number = f"{gpus.installed}{selected}" if gpus.installed else "none, workers use Gloo on the CPU"
    found = Check("ok", f"GPUs: {number}")
    if gpus.mig_devices and not gpus.variable:
        found = Check(
            "warning",
            f"GPUs: {gpus.installed}, divided into {gpus.mig_devices} MIG devices; a process sees only the first one",
            "list them in CUDA_VISIBLE_DEVICES (nvidia-smi -L) for seamark up; add --gpu-binding single to seamark run",
        )
    elif gpus.installed and not gpus.visible:
        found = Check(
            "warning",
            f"GPUs: {gpus.installed}, but {gpus.variable} selects none of them",
            f"unset {gpus.variable}, or list the GPUs that workers may use, numbered from 0",
        )
    return [found, Check("ok", f"slots: {count} ({why})")]
