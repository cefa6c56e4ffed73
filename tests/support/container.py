"""A mock of a container's memory limit, for tests that run as root. It changes no real cgroup.

    with Container() as container:
        subprocess.run([*container.prefix, *command])
    assert container.kills <= 1

The command gets a mount namespace whose ``/sys/fs/cgroup`` is a folder on a tmpfs, with the memory files of cgroup v2
and v1. The container's use is the anonymous memory of its largest process, which stands for the script, plus all
memfds that its processes have open. Above the limit, the mock raises ``oom_kill`` and kills that process.

There is no limit at first. The test sets one with `Container.limit_to`. A script in the container does the same by
writing the number to ``/sys/fs/cgroup/mock.headroom``, which disappears when the limit applies.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psutil

from support.standalone import wait_for

CGROUPS = "/sys/fs/cgroup"
HEADROOM = "mock.headroom"
UNSHARE = ("unshare", "--mount", "--propagation", "private")
LOOK_EVERY = 0.05
NO_LIMIT_IN_V1 = 9223372036854771712


def can_mock_containers() -> bool:
    """Whether this process may make mount namespaces."""
    with contextlib.suppress(FileNotFoundError):
        return subprocess.run([*UNSHARE, "true"], capture_output=True, check=False).returncode == 0
    return False


class Container(contextlib.ExitStack):
    """One mock container, which enforces its limit until the block is left.

    Attributes:
        prefix: the words that run a command in the container.
        kills: the number of processes that were killed for lack of memory.
        limit: the limit in bytes; None if there is none.
        memfd_bytes: the part of the current use that is in memfds.
    """

    def __init__(self) -> None:
        super().__init__()
        self._root = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="seamark-", dir="/dev/shm")))
        mount = f'mount --bind "$1" {CGROUPS} && shift && exec "$@"'
        self.prefix = (*UNSHARE, "sh", "-c", mount, "-", str(self._root))
        self.kills = 0
        self.limit: int | None = None
        self.memfd_bytes = 0
        self._lock = threading.RLock()
        self._groups = _own_groups()
        self._publish(0)
        self._has_ended = threading.Event()
        watching = self.enter_context(ThreadPoolExecutor(1)).submit(self._watch)
        self.callback(watching.result)
        self.callback(self._has_ended.set)

    def limit_to(self, headroom: int) -> None:
        """Sets the limit to the script's present memory plus so many bytes, of which memfds take their part."""
        request = self._root / HEADROOM
        request.write_text(str(headroom))
        wait_for("the container's limit", lambda: not request.exists())

    def _watch(self) -> None:
        while not self._has_ended.wait(LOOK_EVERY):
            with self._lock:
                self._look()

    def _look(self) -> None:
        request = self._root / HEADROOM
        headroom = request.read_text() if request.exists() else ""
        sizes = self._anonymous_bytes()
        largest = max(sizes.values(), default=0)
        self.memfd_bytes = memfd_bytes([process.pid for process in sizes])
        if headroom:
            self.limit = largest + int(headroom)
        used = largest + self.memfd_bytes
        if sizes and self.limit is not None and used > self.limit:
            self.kill_for_memory(max(sizes, key=sizes.get))
            return
        self._publish(used)
        if headroom:
            request.unlink()

    def kill_for_memory(self, process: psutil.Process) -> None:
        """Kills a process as the kernel does: the counter has risen when its parent learns of it."""
        with self._lock:
            self.kills += 1
            self._publish(self.limit or 0)
        with contextlib.suppress(psutil.NoSuchProcess):
            process.kill()
            wait_for("the end of the killed process", lambda: process.memory_info().rss == 0)

    def _anonymous_bytes(self) -> dict[psutil.Process, int]:
        """The anonymous memory of each process that sees this container's files."""
        sizes = {}
        for pid in psutil.pids():
            with contextlib.suppress(OSError, psutil.Error):
                if self._root.samefile(f"/proc/{pid}/root{CGROUPS}"):
                    process = psutil.Process(pid)
                    memory = process.memory_info()
                    sizes[process] = memory.rss - memory.shared
        return sizes

    def _publish(self, used: int) -> None:
        of_v2 = {
            "memory.max": "max" if self.limit is None else self.limit,
            "memory.current": used,
            "memory.stat": "active_file 0\ninactive_file 0",
            "memory.events": f"oom {self.kills}\noom_kill {self.kills}",
        }
        of_v1 = {
            "memory.limit_in_bytes": NO_LIMIT_IN_V1 if self.limit is None else self.limit,
            "memory.usage_in_bytes": used,
            "memory.stat": "total_active_file 0\ntotal_inactive_file 0",
            "memory.oom_control": f"oom_kill_disable 0\nunder_oom 0\noom_kill {self.kills}",
        }
        draft = self._root / ".draft"
        for group, is_v1 in self._groups.items():
            (self._root / group).mkdir(parents=True, exist_ok=True)
            for name, text in (of_v1 if is_v1 else of_v2).items():
                draft.write_text(f"{text}\n")
                draft.replace(self._root / group / name)


def _own_groups() -> dict[Path, bool]:
    """The folders in which a process may look for its memory files, and whether each is of cgroup v1."""
    groups = {Path(): False}
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        if not controllers:
            groups[Path(path.lstrip("/"))] = False
        elif "memory" in controllers.split(","):
            groups[Path("memory", path.lstrip("/"))] = True
    return groups


def memfd_bytes(pids: list[int]) -> int:
    """The memory in the memfds that these processes have open. Each counts once."""
    sizes = {}
    for pid in pids:
        with contextlib.suppress(OSError):
            for name in os.listdir(f"/proc/{pid}/fd"):
                path = f"/proc/{pid}/fd/{name}"
                with contextlib.suppress(OSError):
                    if os.readlink(path).startswith("/memfd:"):
                        status = os.stat(path)
                        sizes[status.st_ino] = status.st_blocks * 512
    return sum(sizes.values())
