"""Hosts that can be rebooted: each boot has a network, processes and ``/run`` of its own, and starts OpenSSH's server.

systemd can't run in them, so process 1 is the script ``BOOT``, and ``systemctl`` is the program small_systemd.py.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import psutil
import pytest

from support.checkout import PROGRAMS, ROOT
from support.requirements import require
from support.standalone import wait_for

ADMIN = "admin"
"""The operator's machine. It reaches the hosts, and has no daemons."""
BRIDGE = """
ip link add bridge type bridge
ip link set bridge up
echo ready
exec cat
"""
PLUG_IN = """
hostname {name}
ip link set lo up
ip link add eth0 address 02:00:00:00:00:{number} type veth peer name {name} netns {bridge}
nsenter --target {bridge} --net ip link set {name} master bridge up
ip address add dev eth0 10.78.0.{number}/24
ip link set eth0 up
exec unshare --pid --mount --fork --mount-proc --kill-child bash -ec "$0"
"""
BOOT = """
mount -t sysfs sysfs /sys
mount -t tmpfs tmpfs /dev/shm
mount -t tmpfs tmpfs /run
mkdir -p /run/sshd /run/systemd/system
for path in hosts passwd shadow systemd/system; do
    mount --bind '{disk}'/etc/$path /etc/$path
done
echo ready
'{sshd}' -f '{disk}/etc/sshd_config' &
systemctl boot </dev/null &
# Until the power is cut. Then the kernel kills all other processes. Meanwhile, bash removes orphans that have ended.
read -r || true
"""
FILES = {
    "etc/passwd": "root:x:0:0:root:{disk}/root:/bin/bash\nsshd:x:100:65534::/run/sshd:/usr/sbin/nologin\n",
    "etc/shadow": "root:*:::::::\nsshd:*:::::::\n",
    # The default key exchange takes a quarter of a second for each connection.
    "etc/sshd_config": "KexAlgorithms curve25519-sha256\nHostKey {disk}/etc/host_key\nSetEnv {environment}\n",
}


class BootingHost:
    """One host.

    Args:
        disk: the directory of its files.
        number: the last part of its address.
        bridge: the process that has the network between the hosts.
        path: where it finds programs.
    """

    def __init__(self, disk: Path, number: int, bridge: int, path: str) -> None:
        self.name = disk.name
        self.home = disk / "root"
        self._login = {"HOME": str(self.home), "PATH": path, "XDG_STATE_HOME": f"{disk}/state"}
        values = {
            "name": self.name,
            "disk": disk,
            "number": number,
            "bridge": bridge,
            "sshd": shutil.which("sshd"),  # it does not run by its name alone
            "environment": " ".join(f'"{name}={value}"' for name, value in self._login.items()),
        }
        (disk / "etc/systemd/system").mkdir(parents=True)
        (self.home / ".ssh").mkdir(parents=True)
        for file, text in FILES.items():
            (disk / file).write_text(text.format(**values))
        self.key = make_key(disk / "etc/host_key")
        self._boot = ["unshare", "--net", "--uts", "bash", "-ec", PLUG_IN.format(**values), BOOT.format(**values)]
        self._unplug = f"nsenter --target {bridge} --net ip link delete {self.name}".split()
        self._power: subprocess.Popen[str] | None = None

    def boot(self) -> None:
        self._power = started(self._boot, os.environ | {"PATH": self._login["PATH"]})
        (self._first,) = psutil.Process(self._power.pid).children()

    def lose_power(self) -> None:
        """All its processes end at once, and the other hosts hear nothing of it."""
        if self._power is not None:
            subprocess.run(self._unplug, check=False)
            self._power.communicate()
            self._power = None

    def call(self, *command: str) -> subprocess.CompletedProcess[str]:
        """Runs a command there, without ssh."""
        enter = f"nsenter --target {self._first.pid} --net --uts --mount --pid --wd={self.home}".split()
        return subprocess.run(
            [*enter, *command],
            env=self._login,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=120,
        )


class BootingHosts:
    """Several hosts on one network, and the operator's machine.

    Args:
        home: their directories go here.
        bridge: the process that has the network between them.
        names: theirs.
    """

    def __init__(self, home: Path, bridge: int, names: tuple[str, ...]) -> None:
        self.home = home
        (home / "bin").mkdir()
        (home / "bin/systemctl").symlink_to(PROGRAMS / "small_systemd.py")
        path = f"{home}/bin:{Path(sys.executable).parent}:{os.environ['PATH']}"
        self.hosts = {name: BootingHost(home / name, at, bridge, path) for at, name in enumerate((ADMIN, *names), 10)}
        self._admin = self.hosts[ADMIN]
        operator = make_key(self._admin.home / ".ssh/id_ed25519")
        (self._admin.home / ".ssh/known_hosts").write_text("".join(f"{name} {self.hosts[name].key}" for name in names))
        for host in self.hosts.values():
            (host.home / ".ssh/authorized_keys").write_text(operator)
            lines = [f"10.78.0.{at} {name}\n" for at, name in enumerate(self.hosts, 10)]
            (home / host.name / "etc/hosts").write_text("127.0.0.1 localhost\n" + "".join(lines))

    def call(self, *command: str) -> subprocess.CompletedProcess[str]:
        """Runs a command on the operator's machine, from where ``ssh NAME COMMAND`` runs one on a host."""
        return self._admin.call(*command)

    def run(self, *command: str) -> str:
        """What a command prints; it has to succeed."""
        done = self.call(*command)
        assert done.returncode == 0, f"{command}: {done.returncode}\n{done.stdout}\n{done.stderr}"
        return done.stdout

    def reboot(self, *names: str) -> None:
        """A power cut. Then the hosts boot, and only systemd starts programs there."""
        for name in names:
            self.hosts[name].lose_power()
        for name in names:
            self.hosts[name].boot()


@contextmanager
def booting_hosts(home: Path, *names: str) -> Iterator[BootingHosts]:
    """Hosts that run until the end, and can be reached by ssh."""
    missing = [program for program in ("ssh", "ssh-keygen", "sshd") if shutil.which(program) is None]
    require(not missing, f"needs OpenSSH: there is no {' and no '.join(missing)}")
    trial = ["unshare", "--net", "--uts", "--pid", "--mount", "--fork", "ip", "link", "add", "type", "bridge"]
    if subprocess.run(trial, check=False).returncode:
        pytest.skip("this machine allows no hosts of its own")
    with ExitStack() as running:
        bridge = started(["unshare", "--net", "sh", "-ec", BRIDGE])
        running.callback(bridge.communicate)
        made = BootingHosts(home, bridge.pid, names)
        for host in made.hosts.values():
            running.callback(host.lose_power)
            host.boot()
        for name in names:
            wait_for(f"the sshd of {name}", lambda name=name: made.call("ssh", name, "true").returncode == 0)
        yield made


def bring_up(cluster: BootingHosts, *names: str) -> str:
    """Runs ``cluster-up.sh`` for these hosts, each with one slot. The first is the head."""
    hostfile = cluster.home / "hostfile"
    hostfile.write_text("".join(f"{name} slots=1\n" for name in names))
    return cluster.run(str(ROOT / "scripts/cluster-up.sh"), "--keys", str(cluster.home / "keys"), str(hostfile))


def started(command: list[str], env: dict[str, str] | None = None) -> subprocess.Popen[str]:
    """A process that holds namespaces, and ends with this one at the latest."""
    process = subprocess.Popen(command, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    assert process.stdout is not None
    assert process.stdout.readline() == "ready\n"
    return process


def make_key(path: Path) -> str:
    """Makes a key for ssh; returns its public part."""
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(path)], check=True)
    return path.with_suffix(".pub").read_text()
