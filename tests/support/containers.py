"""Containers on one machine, as a container runtime makes them: for tests that run as root.

The command is process 1 of its own pid namespace, as a user without an entry in /etc/passwd and without HOME. It can
write only to its volumes. Its image is the system's /usr, the interpreter and this checkout.
"""

from __future__ import annotations

import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from support.checkout import ROOT
from support.standalone import wait_for

IMAGE = (Path(sys.base_prefix), Path(sys.prefix), ROOT)
PATH = f"{Path(sys.executable).parent}:/usr/bin:/bin"
USER = 61_004
ROOT = """
set -e
root={home}/root
mount -t tmpfs -o mode=755 tmpfs $root
cd $root
mkdir -p usr etc proc sys dev/shm tmp workspace old
mount --rbind /usr usr
for link in bin sbin lib lib64; do [ ! -L /$link ] || cp -P /$link .; done
cp /etc/ld.so.cache /etc/nsswitch.conf /etc/passwd /etc/group etc
touch etc/hosts etc/resolv.conf
mount --bind {hosts} etc/hosts
mount -t proc proc proc
mount -t sysfs -o ro sysfs sys
for device in null zero full random urandom; do touch dev/$device; mount --bind /dev/$device dev/$device; done
{volumes}
{image}
hostname {name}
ip link set lo up
pivot_root . old
umount --lazy /old
rmdir /old
mount -o remount,ro,bind /
cd /workspace
exec {command}
"""


class Container:
    """A running container.

    Args:
        home: its root directory is mounted here.
        name: its host name.
        command: what it runs.
        volumes: by path in the container, the directory outside.
        hosts: its file /etc/hosts.
        network: what a command is run by in its network; empty for a network without connections.
    """

    def __init__(
        self,
        home: Path,
        name: str,
        command: Sequence[str],
        *,
        env: Mapping[str, str] | None = None,
        volumes: Mapping[str, Path] | None = None,
        hosts: Path = Path("/etc/hosts"),
        network: Sequence[str] = (),
        user: int = USER,
    ) -> None:
        (home / "root").mkdir(parents=True, exist_ok=True)
        self.env = {"PATH": PATH, "HOSTNAME": name, "SEAMARK_AGENT_SLOTS": "1", "OMP_NUM_THREADS": "1", **(env or {})}
        self._user = user
        mounts = [
            f"mkdir -p .{path}; mount --bind {shlex.quote(str(at))} .{path}" for path, at in (volumes or {}).items()
        ]
        image = [f"mkdir -p .{path}; mount --rbind {shlex.quote(str(path))} .{path}" for path in IMAGE]
        script = ROOT.format(
            home=shlex.quote(str(home)),
            hosts=shlex.quote(str(hosts)),
            name=name,
            volumes="\n".join(mounts),
            image="\n".join(image),
            command=shlex.join(self._as_user(command)),
        )
        spaces = ["unshare", "--mount", "--uts", "--ipc", "--pid", "--fork", "--kill-child"]
        own_network = [] if network else ["--net"]
        self.output = home / "output"
        with self.output.open("ab") as output:
            self.process = subprocess.Popen(
                [*network, *spaces, *own_network, "bash", "-c", script],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )

    def _as_user(self, command: Sequence[str]) -> list[str]:
        user = [f"--reuid={self._user}", f"--regid={self._user}", "--clear-groups"]
        rights = ["--no-new-privs", "--inh-caps=-all", "--bounding-set=-all", "--pdeathsig=KILL"]
        return [
            "setpriv",
            *user,
            *rights,
            "env",
            "-i",
            *(f"{key}={value}" for key, value in self.env.items()),
            *command,
        ]

    @property
    def first(self) -> int:
        """The process outside of the container that is process 1 in it."""
        (pid,) = wait_for("a first process", lambda: children(self.process.pid))
        root = Path(f"/proc/{pid}/root")
        wait_for("a root directory", lambda: (root / "workspace").exists() and not (root / "old").exists())
        return pid

    def run(self, *command: str, timeout: float = 60.0) -> subprocess.CompletedProcess[str]:
        """Runs another command in the container, as ``kubectl exec`` does."""
        enter = ["nsenter", "--target", str(self.first), "--all", "--wdns=/workspace"]
        return subprocess.run(
            [*enter, *self._as_user(command)], capture_output=True, text=True, timeout=timeout, check=False
        )

    def terminate(self) -> None:
        """Sends SIGTERM to the command, as Kubernetes does at the end of a pod."""
        os.kill(self.first, signal.SIGTERM)

    def wait(self, timeout: float = 60.0) -> int:
        """The exit code of the command."""
        try:
            return self.process.wait(timeout)
        except subprocess.TimeoutExpired:
            raise AssertionError(f"the container did not end:\n{self.said()}") from None

    def said(self) -> str:
        """The output of the command."""
        return self.output.read_text()

    def zombies(self) -> list[int]:
        """The processes in the container that have ended and that nobody has reaped."""
        found, todo = [], [self.first]
        while todo:
            for pid in children(todo.pop()):
                todo.append(pid)
                with suppress(OSError):
                    if Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z":
                        found.append(pid)
        return found

    def close(self) -> None:
        """Ends all its processes at once, as the kernel does if the container needs too much memory."""
        for first in children(self.process.pid):
            os.kill(first, signal.SIGKILL)
        self.process.wait()


def children(pid: int) -> list[int]:
    """The children of a process, whichever thread has started them; none if it has ended."""
    found: list[int] = []
    for thread in Path(f"/proc/{pid}/task").glob("*/children"):
        with suppress(OSError):
            found += map(int, thread.read_text().split())
    return found
