"""Asks Linux which disk a directory is on, and which processes are writing which files."""

from __future__ import annotations

import contextlib
import ctypes
import io
import os
import re
import struct
import time
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from seamark._base.disk_space import nearest_existing
from seamark._base.environment import AUTO_RESUME
from seamark._base.files import UNFINISHED
from seamark._base.proc import stat_fields
from seamark._base.system_calls import memfd_create
from seamark._objects.mount import DRIVERS

NETWORK = re.compile(
    r"nfs|lustre|gpfs|beegfs|ceph|cifs|smb|gluster|wekafs|panfs|juicefs|sshfs|daos|mfs|moosefs|lizardfs"
)
OF_HYPERVISOR = ("virtiofs", "9p")
"""Some GPU clouds give their shared file systems to a virtual machine in these ways."""
OF_SANDBOX = ("none", "kataShared")
"""The sources under which gVisor and Kata mount a container's own disks in the same ways."""
AT_FDCWD, STATX_BTIME, BTIME_OFFSET = -100, 0x800, 80
INHERITED = "seamark-inherited"
"""The name of the file in memory that lists the descriptors which a forked child has got from its parent."""


class Disk(NamedTuple):
    """Where a directory is.

    Attributes:
        mount: the mount point of its file system.
        is_shared: whether that is a network file system, which outlives the machine.
        identity: is equal on the hosts that share the directory. For a local one, it holds only until the next boot.
    """

    mount: str
    is_shared: bool
    identity: str


def mount_of(path: str, mounts: str) -> tuple[str, str]:
    """Returns the mount point of a real path, given /proc/self/mounts, and its source if that is on the network."""
    found = "", ""
    for source, place, kind, *_ in (line.split(" ") for line in mounts.splitlines()):
        place = re.sub(r"\\([0-7]{3})", lambda code: chr(int(code[1], 8)), place).rstrip("/")
        if f"{path}/".startswith(f"{place}/") and len(place) >= len(found[0]):
            found = place, source if _is_on_network(source, place, kind) else ""
    return found


def _is_on_network(source: str, place: str, kind: str) -> bool:
    if kind in OF_HYPERVISOR:
        return bool(place) and source not in OF_SANDBOX
    return bool(NETWORK.search(kind) or source.startswith("mfs#") or DRIVERS.search(source if kind == "fuse" else kind))


def disk_of(directory: str) -> Disk:
    """Finds out where ``directory`` is, or would be if it were created."""
    mounts, device, inode = "", 0, 0
    with contextlib.suppress(OSError):
        mounts = os.fsdecode(Path("/proc/self/mounts").read_bytes())
    mount, source = mount_of(os.path.realpath(nearest_existing(directory)), mounts)
    with contextlib.suppress(OSError):
        status = os.stat(directory)
        device, inode = status.st_dev, status.st_ino
    # Containers from one image have equal inodes, but their own devices.
    return Disk(mount, bool(source), f"{source or f'{boot_id()} {device}'} {inode} {_birth(directory)}")


def clock_leads(directories: Iterable[str]) -> dict[int, float]:
    """Returns by how many seconds the clock of each directory's file server is ahead of this host's, by device."""
    leads = {}
    for directory in (each for each in directories if disk_of(each).is_shared):
        path = os.path.join(directory, UNFINISHED + os.urandom(8).hex())
        with contextlib.suppress(OSError):
            with open(path, "xb") as file:
                status = os.fstat(file.fileno())
                leads[status.st_dev] = status.st_mtime - time.time()
            os.unlink(path)
    return leads


def boot_id() -> str:
    """Returns a text that tells this run of this machine's kernel from all others."""
    with contextlib.suppress(OSError):
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    return ""


def _birth(path: str) -> str:
    status = ctypes.create_string_buffer(256)
    with contextlib.suppress(AttributeError):  # an old C library
        if not ctypes.CDLL(None).statx(AT_FDCWD, os.fsencode(path), 0, STATX_BTIME, status):
            return "{}.{}".format(*struct.unpack_from("qI", status, BTIME_OFFSET))
    return ""


class HostWriters(NamedTuple):
    """The files that this user's processes have open for writing.

    Attributes:
        own, others: those of the job's processes, and those of all other processes.
    """

    own: set[str]
    others: set[str]


def writers(seed: str, keeper: int) -> HostWriters:
    """Looks at all processes. The job's are those below ``keeper``, and those that have ``seed`` in `AUTO_RESUME`."""
    found, seeds = HostWriters(set(), set()), {0: b"", keeper: seed.encode()}

    def seed_of(pid: int) -> bytes:
        if pid not in seeds:
            seeds[pid] = b""
            with contextlib.suppress(OSError):
                own = re.search(
                    rb"(?:^|\0)%s=([^\0]+)" % AUTO_RESUME.encode(), Path(f"/proc/{pid}/environ").read_bytes()
                )
                seeds[pid] = own[1] if own else seed_of(int(stat_fields(f"/proc/{pid}/stat")[1]))
        return seeds[pid]

    for pid in map(int, filter(str.isdecimal, os.listdir("/proc"))):
        if paths := _written_by(pid):
            (found.own if seed_of(pid) == seed.encode() else found.others).update(paths)
    return found


def disown_inherited_files() -> None:
    """Keeps `writers` from counting the descriptors that this process has now. Call it in a forked child.

    A loader's worker holds all files that were open when it started, also after the script has closed them.
    """
    with contextlib.suppress(OSError):
        inherited = " ".join(map(_identity, _writable_descriptors(os.getpid())))
        # The list ends with this process, and other processes can read it.
        os.write(memfd_create(INHERITED), inherited.encode())


def _written_by(pid: int) -> set[str]:
    found = _writable_descriptors(pid)
    inherited: set[str] = set()
    for link, path in found.items():
        if path.startswith(f"/memfd:{INHERITED}"):
            with contextlib.suppress(OSError), io.FileIO(link) as file:
                inherited.update(file.readall().decode().split())
    return {path for link, path in found.items() if not inherited or _identity(link) not in inherited}


def _writable_descriptors(pid: int) -> dict[str, str]:
    """Maps the links in /proc of a process's descriptors that can write to their paths."""
    found = {}
    with contextlib.suppress(OSError), os.scandir(f"/proc/{pid}/fd") as entries:
        for entry in entries:
            with contextlib.suppress(OSError):
                # The link's mode is the descriptor's.
                if entry.stat(follow_symlinks=False).st_mode & 0o200 and (path := os.readlink(entry))[0] == "/":
                    found[entry.path] = path
    return found


def _identity(link: str) -> str:
    """Returns a word for a descriptor's number together with its file."""
    with contextlib.suppress(OSError):
        return f"{os.path.basename(link)}:{os.stat(link).st_ino}"
    return ""
