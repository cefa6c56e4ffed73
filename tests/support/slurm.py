"""A Slurm cluster of two nodes on this host: its own daemons as a test's own processes, all on loopback."""

from __future__ import annotations

import contextlib
import getpass
import os
import shutil
import signal
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import IO

import psutil

from support.job_specs import NO_HOST_WAIT
from support.requirements import require
from support.standalone import wait_for
from support.suite import free_ports

PROGRAMS = ["munged", "slurmctld", "slurmd", "srun", "sbatch", "scancel", "scontrol", "sinfo", "squeue", "unshare"]
NODES = ("n1", "n2")
SBIN = f"{os.environ.get('PATH', '')}:/usr/local/sbin:/usr/sbin:/sbin"
CPUS = 4
KILL_WAIT = 10
"""Seconds between SIGTERM and SIGKILL where Slurm ends a job."""
AS_HOST = 'hostname "$1" && mount --bind "$2" /etc/hosts && shift 2 && exec "$@"'
"""A slurmd that is not built for several on one host goes by the host's name, and so does what it starts."""
FREEZER = Path("/sys/fs/cgroup/freezer")
"""Where Slurm's proctrack/cgroup keeps the processes of a step together, with cgroups of version 1."""

CONF = """
ClusterName=seamark
SlurmctldHost={host}(127.0.0.1)
SlurmctldPort={controller}
SlurmUser={user}
SlurmdUser={user}
AuthType=auth/munge
AuthInfo=socket={home}/munge.socket,cred_expire=5
CommunicationParameters=NoInAddrAny,NoCtldInAddrAny
MpiDefault=none
ProctrackType=proctrack/{proctrack}
TaskPlugin=task/none
JobAcctGatherType=jobacct_gather/none
AccountingStorageType=accounting_storage/none
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SchedulerParameters=batch_sched_delay=0,sched_interval=1,sched_min_interval=0
SlurmdParameters=config_overrides
ReturnToService=2
KillWait={kill_wait}
SlurmdTimeout=10
StateSaveLocation={home}/controller
SlurmctldPidFile={home}/controller.pid
SlurmctldLogFile={home}/controller.log
SlurmdSpoolDir={home}/spool-%n
SlurmdPidFile={home}/%n.pid
SlurmdLogFile={home}/%n.log
MailProg={true}
{plugins}
{nodes}
PartitionName=all Nodes=ALL Default=YES State=UP MaxTime=INFINITE
"""


def plugin_setting() -> str:
    """The line that names the plugins of Debian's packages, which .ci/run unpacks instead of installing them."""
    prefix = Path(str(shutil.which("slurmd", path=SBIN))).parents[1]
    return "".join(f"PluginDir={path}\n" for path in prefix.glob("lib/*/slurm-wlm"))


def why_no_cgroups() -> str:
    """Why Slurm can't use cgroups here; empty if it can."""
    return "" if os.access(FREEZER, os.W_OK) else f"{FREEZER} can't be written to"


def why_not() -> str:
    """Why a cluster can't be had here; empty if it can."""
    lacking = [name for name in PROGRAMS if shutil.which(name, path=SBIN) is None]
    if lacking:
        return f"{', '.join(lacking)} not installed"
    tried = subprocess.run(["unshare", "--uts", "--mount", "true"], capture_output=True, text=True, check=False)
    return tried.stderr.strip()


class Cluster:
    """The daemons, and what people type.

    Args:
        home: everything of it is in here; short, for the path of a Unix socket has 107 bytes at most.
        cgroups: Slurm follows a step's processes by cgroup, as most clusters have it, not by their parents.
    """

    def __init__(self, home: Path, *, cgroups: bool = False) -> None:
        self.home = home
        self.cgroups = cgroups
        for name in ("run", "state", "tmp", "controller", *(f"spool-{node}" for node in NODES)):
            (home / name).mkdir(mode=0o700)
        controller, *ports = free_ports(1 + len(NODES))
        self.conf = home / "slurm.conf"
        host = socket.gethostname().split(".")[0]
        nodes = "\n".join(
            f"NodeName={node} NodeAddr=127.0.0.1 Port={port} CPUs={CPUS}"
            for node, port in zip(NODES, ports, strict=True)
        )
        fields = {"home": home, "user": getpass.getuser(), "true": shutil.which("true"), "nodes": nodes, "host": host}
        fields["plugins"] = plugin_setting()
        proctrack = "cgroup" if cgroups else "linuxproc"
        self.conf.write_text(CONF.format(controller=controller, proctrack=proctrack, kill_wait=KILL_WAIT, **fields))
        (home / "cgroup.conf").write_text("CgroupPlugin=cgroup/v1\nCgroupMountpoint=/sys/fs/cgroup\n")
        self.hosts = home / "hosts"
        self.hosts.write_text(f"127.0.0.1 localhost {' '.join(NODES)}\n")
        kept = {name: value for name, value in os.environ.items() if not name.startswith(("SLURM_", "SEAMARK_"))}
        self.env = kept | {
            **NO_HOST_WAIT,
            "PATH": SBIN,
            "SLURM_CONF": str(self.conf),
            "XDG_RUNTIME_DIR": str(home / "run"),
            "XDG_STATE_HOME": str(home / "state"),
            "XDG_CONFIG_HOME": str(home / "config"),
            "TMPDIR": str(home / "tmp"),
            "PET_LOCAL_ADDR": "127.0.0.1",
        }
        self._daemons: dict[str, subprocess.Popen[bytes]] = {}
        self._outputs: list[IO[bytes]] = []

    def up(self) -> None:
        key = self.home / "munge.key"
        key.write_bytes(os.urandom(128))
        key.chmod(0o400)
        files = {"key-file": "key", "socket": "socket", "pid-file": "pid", "log-file": "log", "seed-file": "seed"}
        # Forced: it would have everybody reach its socket, which is in a private directory.
        self._start(
            "munged", "--foreground", "--force", *(f"--{name}={self.home}/munge.{file}" for name, file in files.items())
        )
        wait_for("munged", (self.home / "munge.socket").exists)
        self._start("slurmctld", "-D", "-f", str(self.conf))
        for node in NODES:
            self.start_node(node)
        wait_for("idle nodes", self.all_idle)

    def start_node(self, node: str) -> None:
        """A slurmd, in namespaces where its host has that name, and knows the others'."""
        slurmd, slurmstepd = (str(shutil.which(name, path=SBIN)) for name in ("slurmd", "slurmstepd"))
        as_host = ("--uts", "--mount", "sh", "-ec", AS_HOST, "sh", node, str(self.hosts))
        self._start("unshare", *as_host, slurmd, "-D", "-d", slurmstepd, "-f", str(self.conf), called=node)

    def lose_node(self, node: str) -> None:
        """Kills all that is in the node's namespace, at once: nobody there has time to say or end anything."""
        daemon = self._daemons.pop(node)
        place = os.readlink(f"/proc/{daemon.pid}/ns/uts")
        for process in psutil.process_iter():
            with contextlib.suppress(psutil.NoSuchProcess, ProcessLookupError, FileNotFoundError, PermissionError):
                if os.readlink(f"/proc/{process.pid}/ns/uts") == place:
                    os.kill(process.pid, signal.SIGKILL)
        daemon.wait()

    def _start(self, program: str, *arguments: str, called: str = "") -> None:
        output = (self.home / f"{called or program}.out").open("wb")
        self._outputs.append(output)
        command = [str(shutil.which(program, path=SBIN)), *arguments]
        self._daemons[called or program] = subprocess.Popen(command, env=self.env, stdout=output, stderr=output)

    def command(self, *words: str, check: bool = True) -> str:
        """What a command of Slurm's prints."""
        done = subprocess.run(words, env=self.env, capture_output=True, text=True, timeout=60, check=False)
        assert not check or done.returncode == 0, f"{words}: {done.stderr}\n{self.logs()}"
        return done.stdout

    def all_idle(self) -> bool:
        """Whether all nodes have nothing to do, and answer."""
        states = self.command("sinfo", "--noheader", "--Node", "--format=%T", check=False).split()
        return states == ["idle"] * len(NODES)

    def running(self) -> str:
        """The number of the one job that runs; empty if none does."""
        return self.command("squeue", "--noheader", "--states=RUNNING", "--format=%i").strip()

    def queued(self) -> bool:
        """Whether any job waits, runs or is about to end."""
        return bool(self.command("squeue", "--noheader"))

    def job(self, number: int | str) -> dict[str, str]:
        """What the controller says of a job, or of an array's task (``3_1``)."""
        words = self.command("scontrol", "show", "job", "--oneliner", str(number)).split()
        return dict(word.split("=", 1) for word in words if "=" in word)

    def start(self, *words: str, output: Path, **more: str) -> subprocess.Popen[bytes]:
        """srun or salloc in the background."""
        with output.open("wb") as file:
            return subprocess.Popen(words, env=self.env | more, stdout=file, stderr=subprocess.STDOUT)

    def submit(self, *words: str, **more: str) -> int:
        """sbatch; returns the job's number."""
        done = subprocess.run(
            ["sbatch", "--parsable", *words],
            env=self.env | more,
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        assert done.returncode == 0, done.stderr
        return int(done.stdout)

    def left(self, word: str = "") -> list[str]:
        """What is there of it, and has this word in its command line.

        Everything that any of its processes started has its directory in the environment.
        """
        found = []
        for process in psutil.process_iter():
            with contextlib.suppress(psutil.Error):
                mine = process.environ().get("XDG_RUNTIME_DIR", "").startswith(str(self.home))
                line = " ".join(process.cmdline())
                if mine and word in line and process.status() != psutil.STATUS_ZOMBIE:
                    found.append(f"{process.pid}: {line}")
        return found

    def traces(self) -> list[str]:
        """What is there of jobs: processes, and directories of the suite."""
        own = {daemon.pid for daemon in self._daemons.values()}
        processes = [line for line in self.left() if int(line.partition(":")[0]) not in own]
        return processes + [str(path) for path in (self.home / "tmp").glob("seamark.*")]

    def logs(self) -> str:
        return "\n".join(f"--- {path.name}\n{path.read_text()[-3000:]}" for path in sorted(self.home.glob("*.log")))

    def down(self) -> None:
        with contextlib.suppress(AssertionError, subprocess.TimeoutExpired):
            self.command("scancel", "--user", getpass.getuser(), check=False)
            wait_for("jobs to end", lambda: not self.queued(), 30.0)
        for name in (*NODES, "slurmctld", "munged"):
            daemon = self._daemons.get(name)
            if daemon is not None:
                daemon.send_signal(signal.SIGTERM)
                try:
                    daemon.wait(20.0)
                except subprocess.TimeoutExpired:
                    daemon.kill()
                    daemon.wait()
        for output in self._outputs:
            output.close()
        if self.cgroups:
            for node in NODES:
                for directory, _, _ in os.walk(FREEZER / f"slurm_{node}", topdown=False):
                    os.rmdir(directory)


@contextlib.contextmanager
def cluster(home: Path, *, cgroups: bool = False) -> Iterator[Cluster]:
    """One that leaves nothing behind."""
    require(not (problem := why_not()), f"no Slurm: {problem}")
    made = Cluster(home, cgroups=cgroups)
    try:
        made.up()
        yield made
    finally:
        made.down()
    wait_for("what the cluster started to end", lambda: not made.left(), 30.0)
