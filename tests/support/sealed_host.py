"""A host that can't change this machine: namespaces of its own, no route, and a root directory in memory.

Its root user is an unprivileged user of the machine, so the kernel refuses it the machine's cgroups, sysctls and
mounts. It ends with the process that has started it, however that ends. Starting it needs root.
"""

from __future__ import annotations

import os
import shlex
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

USERS = 65_536
"""The number of user IDs of a host."""
SYSTEM = {Path(path): Path(path) for path in ("/usr", "/etc/ld.so.cache")}
LINKS = [path for path in map(Path, ("/bin", "/sbin", "/lib", "/lib64")) if path.is_symlink()]
"""The directories that are links into /usr."""

MAKE_ROOT = """
set -e
mount -t tmpfs -o mode=755,uid={user},gid={user} sealed-host-{user} {home}
cd {home}
mkdir -p dev etc proc root run sys tmp var/lib var/log old
cp -P {links} .
chown -R -h {user}:{user} .
mount --rbind /proc proc
mount --rbind /sys sys
for device in null zero full random urandom tty; do touch dev/$device; mount --bind /dev/$device dev/$device; done
{mounts}
pivot_root . old
umount --lazy /old
exec unshare --user --keep-caps --net --mount --uts --ipc --pid --fork --mount-proc sh -c {first_process}
"""
FIRST_PROCESS = """
echo ready
read users_are_mapped
exec setpriv --reuid 0 --regid 0 --clear-groups sh -c 'echo ready; cat; exit'
"""
"""The shell reaps orphans until its input is closed. When it exits, the kernel kills all other processes."""
PATH = "/usr/sbin:/usr/bin:/sbin:/bin"


def first_user_of(pid: int) -> int:
    """The start of a range of user IDs for the hosts of this process, far above those of accounts."""
    return (20_000 + pid % 8192) * USERS


class SealedHost(ExitStack):
    """A running host.

    Args:
        home: an empty directory. The host's root is mounted there, which the machine does not see.
        shown: by path on the host, the files and directories of the machine that it can read besides /usr. The
            permissions of the directories above them don't matter.
        env: the environment of its commands.
    """

    def __init__(self, home: Path, shown: Mapping[Path, Path], env: Mapping[str, str]) -> None:
        super().__init__()
        self._user = first_user_of(os.getpid())
        self._env = dict(env)
        self._started: list[subprocess.Popen[str]] = []
        script = MAKE_ROOT.format(
            user=self._user,
            home=shlex.quote(str(home)),
            links=shlex.join(map(str, LINKS)),
            mounts="\n".join(_read_only_mount(source, target) for target, source in {**SYSTEM, **shown}.items()),
            first_process=shlex.quote(FIRST_PROCESS),
        )
        self._holder = subprocess.Popen(
            ["unshare", "--mount", "--propagation", "private", "sh", "-c", script],
            env={"PATH": PATH},
            umask=0o022,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )
        # The pid stays the holder's until `_stop` reaps it, so these paths never lead to another process.
        self._proc = Path(f"/proc/{self._holder.pid}")
        self.callback(self._stop)
        try:
            self._map_users()
        except BaseException:
            self.close()
            raise

    def _map_users(self) -> None:
        assert self._holder.stdout.readline() == "ready\n", "the namespaces could not be made"
        for name in ("uid_map", "gid_map"):
            (self._proc / name).write_text(f"0 {self._user} {USERS}")
        print(file=self._holder.stdin, flush=True)
        assert self._holder.stdout.readline() == "ready\n"

    def _stop(self) -> None:
        self._holder.communicate()
        for process in self._started:
            process.wait()

    def path(self, path: str | Path) -> Path:
        """Where the test finds a file of the host."""
        return self._proc / "root" / Path(path).relative_to("/")

    def write(self, path: str, content: str | bytes) -> None:
        """Writes a file that belongs to the host's root user, and makes its directory."""
        self.run("mkdir", "-p", os.path.dirname(path))
        file = self.path(path)
        file.write_bytes(content.encode() if isinstance(content, str) else content)
        file.chmod(0o644)
        os.chown(file, self._user, self._user)

    def start(self, *command: str, **options: Any) -> subprocess.Popen[str]:
        """Starts a command as the host's root user. The options are those of ``Popen``."""
        spaces = [f"--{name}={self._proc}/ns/{name}" for name in ("user", "net", "uts", "ipc")]
        spaces += [f"--mount={self._proc}/ns/mnt", f"--pid={self._proc}/ns/pid_for_children"]
        options.setdefault("stdin", subprocess.DEVNULL)
        process = subprocess.Popen(
            ["nsenter", *spaces, *command], env=self._env, umask=0o022, text=True, start_new_session=True, **options
        )
        self._started.append(process)
        return process

    def attempt(self, *command: str, text: str = "") -> subprocess.CompletedProcess[str]:
        """Runs a command with this input."""
        process = self.start(*command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
        output, errors = process.communicate(text)
        return subprocess.CompletedProcess(command, process.returncode, output, errors)

    def run(self, *command: str, text: str = "") -> str:
        """The output of a command that must succeed."""
        done = self.attempt(*command, text=text)
        assert done.returncode == 0, f"{shlex.join(command)}:\n{done.stdout}{done.stderr}"
        return done.stdout


def _read_only_mount(source: Path, target: Path) -> str:
    place = shlex.quote(f".{target}")
    parent = shlex.quote(f".{target.parent}")
    make = "mkdir -p" if source.is_dir() else "touch"
    return f"mkdir -p {parent}; {make} {place}; mount --bind -o ro {shlex.quote(str(source))} {place}"


def remains_of(pid: int) -> list[str]:
    """What the machine has of the hosts that this process has started.

    Other tests make namespaces and cgroups at the same time, so this goes by the hosts' users and not by a comparison.
    """
    user = first_user_of(pid)
    return [*_processes_and_mounts_of(user), *_files_of(user)]


def _processes_and_mounts_of(user: int) -> Iterator[str]:
    """Each namespace of a host belongs to its user namespace, and each mount namespace has its root or a part of it."""
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if str(user) in (process / "uid_map").read_text().split():
                yield f"process {process.name} in the user namespace: {(process / 'comm').read_text().strip()}"
            if f" sealed-host-{user} " in (process / "mountinfo").read_text():
                yield f"mounts of process {process.name}"


def _files_of(user: int) -> Iterator[str]:
    """The files in the directories that any user can write to, and the cgroups."""
    patterns = {"/tmp": "*", "/var/tmp": "*", "/dev/shm": "*", "/run/lock": "*", "/sys/fs/cgroup": "*/*"}
    for directory, pattern in patterns.items():
        for path in Path(directory).glob(pattern):
            with suppress(OSError):
                if user <= path.lstat().st_uid < user + USERS:
                    yield f"file {path}"
