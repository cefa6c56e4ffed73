"""A host with several users, for tests that run as root: a mount namespace with directories of its own."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from support.checkout import ROOT

NEEDED = (Path(sys.base_prefix), Path(sys.prefix), ROOT)
"""What every user has to be able to read."""


class Host:
    """The namespace that this process holds."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self.root = Path(f"/proc/{pid}/root")
        """Its files, as they are seen from outside."""

    def as_user(
        self, uid: int, *command: str, timeout: float = 60.0, group: int | None = None, **env: str
    ) -> subprocess.CompletedProcess[str]:
        """Runs a command as this user, who may have no entry in /etc/passwd, in a home directory of its own.

        ``group`` is the number of one that the user is a member of, besides the own one.
        """
        home = self.root / f"tmp/home-{uid}"
        if not home.exists():
            home.mkdir(mode=0o700)
            os.chown(home, uid, uid)
        usual = {"PATH": os.environ["PATH"], "HOME": f"/tmp/home-{uid}", "SEAMARK_AGENT_SLOTS": "2"}
        enter = ["nsenter", "--target", str(self._pid), "--mount", f"--wdns=/tmp/home-{uid}"]
        groups = "--clear-groups" if group is None else f"--groups={group}"
        drop = ["setpriv", f"--reuid={uid}", f"--regid={uid}", groups]
        return subprocess.run(
            [*enter, *drop, *command], env=usual | env, capture_output=True, text=True, timeout=timeout, check=False
        )

    def seamark(
        self, uid: int, *arguments: str, group: int | None = None, **env: str
    ) -> subprocess.CompletedProcess[str]:
        """Runs ``seamark`` as this user."""
        return self.as_user(uid, sys.executable, "-m", "seamarkd.cli", *arguments, group=group, **env)


@contextmanager
def host() -> Iterator[Host]:
    """A host with an empty /run, /tmp and /var/lib, where every user can read the interpreter and the checkout."""
    covers = {Path("/run"): "755", Path("/tmp"): "1777", Path("/var/lib"): "755"}
    for path in NEEDED:
        closed = [parent for parent in path.parents if not parent.stat().st_mode & 0o001]
        covers |= dict.fromkeys(closed[-1:], "755")
    with tempfile.TemporaryDirectory() as stage:
        lines = []
        hidden = [path for path in NEEDED if any(path.is_relative_to(cover) for cover in covers)]
        for number, path in enumerate(hidden):
            lines += [f"mkdir {stage}/{number}", f"mount --bind {shlex.quote(str(path))} {stage}/{number}"]
        # What is staged below /tmp is held by a directory descriptor while /tmp is covered.
        lines += [f"exec {10 + number}<{stage}/{number}" for number in range(len(hidden))]
        lines += [f"mount -t tmpfs -o mode={mode} tmpfs {shlex.quote(str(path))}" for path, mode in covers.items()]
        for number, path in enumerate(hidden):
            place = shlex.quote(str(path))
            lines += [f"mkdir -p {place}", f"mount --bind /proc/self/fd/{10 + number} {place}"]
        script = "\n".join(["set -e", *lines, "echo ready", "exec sleep infinity"])
        holder = subprocess.Popen(["unshare", "--mount", "bash", "-c", script], stdout=subprocess.PIPE, text=True)
        try:
            assert holder.stdout is not None
            assert holder.stdout.readline() == "ready\n"
            yield Host(holder.pid)
        finally:
            holder.kill()
            holder.wait()
