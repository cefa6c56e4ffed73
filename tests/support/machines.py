"""Hosts whose power can be cut: each has a network, process numbers and a run directory of its own.

What is on disk outlives a power cut; processes, what is in the run directory, and connections don't.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from harness.children import environment
from harness.hosts import status_of
from harness.network import Host, Network
from support.job_specs import NO_HOST_WAIT

BIN = Path(sys.executable).parent
PATIENCE = 120.0
LIGHTHOUSE, EVENTS, COORDINATOR = 25710, 25711, 25712  # below the ports that the kernel gives to clients
INIT = """
import os, signal, subprocess, sys
subprocess.Popen(sys.argv[1:])
while True:
    try:
        os.wait()
    except ChildProcessError:
        signal.pause()
"""
"""The first process of a host, which takes up the orphans. Without it the kernel ends all others."""


class Machine:
    """One host.

    Args:
        name: its node's name.
        host: its network.
        heads: the addresses of the hosts that have the lighthouse and the coordinator.
        home: its directories go here.
        roles: of the daemons that it starts.
        settings: more variables.

    Attributes:
        uptime: seconds by which its monotonic clock is ahead of this machine's.
    """

    def __init__(self, name: str, host: Host, heads: Sequence[str], home: Path, roles: str, **settings: str) -> None:
        self.name = name
        self.host = host
        self.uptime = 0
        self._roles = roles
        self._run = home / "run"
        self._state = home / "state"
        self._output = home / "output"
        self._first: subprocess.Popen[bytes] | None = None
        self._state.mkdir(parents=True, mode=0o700)
        own = environment(
            XDG_RUNTIME_DIR=str(self._run),
            XDG_STATE_HOME=str(self._state),
            SEAMARK_LIGHTHOUSE_ADDRESS=_addresses(heads, LIGHTHOUSE),
            SEAMARK_LIGHTHOUSE_EVENTS=_addresses(heads, EVENTS),
            SEAMARK_COORDINATOR_ADDRESS=_addresses(heads, COORDINATOR),
            SEAMARK_AGENT_HOST=host.address,
            SEAMARK_AGENT_NODE=name,
            SEAMARK_AGENT_SLOTS="1",
            SEAMARK_SECURITY_INSECURE="true",
            GLOO_SOCKET_IFNAME="tun0",
            OMP_NUM_THREADS="1",
        )
        self.environment = own | NO_HOST_WAIT | settings

    def boot(self) -> None:
        """Its daemons start."""
        shutil.rmtree(self._run, ignore_errors=True)
        self._run.mkdir(mode=0o700)
        spaces = ["unshare", "--pid", "--fork", "--mount-proc", "--kill-child"]
        if self.uptime:
            spaces += ["--time", f"--monotonic={self.uptime}", f"--boottime={self.uptime}"]
        first = [*self.host.prefix, *spaces, sys.executable, "-c", INIT]
        with self._output.open("ab") as output:
            self._first = subprocess.Popen(
                [*first, str(BIN / "seamark"), "up", "--roles", self._roles],
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )

    def lose_power(self) -> None:
        """All of its processes end at once, and none can do anything about it."""
        if self._first is None:
            return
        inside = _children(self._first.pid)
        self._first.kill()
        self._first.wait()
        self._first = None
        wait("a host without power", lambda: not any(Path(f"/proc/{pid}").exists() for pid in inside), 20.0)

    def lose_disk(self) -> None:
        """What it has stored is gone. Its power is off."""
        shutil.rmtree(self._state)
        self._state.mkdir(mode=0o700)

    def listens(self, port: int) -> bool:
        """Whether a process on this host accepts connections there, by the kernel's table."""
        if self._first is None:
            return False
        with suppress(OSError):
            lines = Path(f"/proc/{self._first.pid}/net/tcp").read_text().splitlines()[1:]
            return any(words[1].endswith(f":{port:04X}") and words[3] == "0A" for words in map(str.split, lines))
        return False

    def seamark(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """A command on this host, as of somebody who is logged in."""
        return subprocess.run(
            [*self.host.prefix, str(BIN / "seamark"), *arguments],
            env=self.environment,
            capture_output=True,
            text=True,
            timeout=PATIENCE,
            check=False,
        )

    def status(self) -> dict[str, Any]:
        """What ``seamark status --json`` says here; empty while no daemon answers."""
        found = self.host.call(lambda: status_of(self.environment))
        return {name: value for name, value in found.items() if value is not None}

    def said(self) -> str:
        """The end of what its daemons said while they came up."""
        return self._output.read_text()[-2_000:] if self._output.exists() else ""


class Machines:
    """A head and one or two other hosts, one worker place each.

    Args:
        home: their directories go here; short, for the path of a Unix socket has 107 bytes at most.
        network: the hosts.
    """

    def __init__(self, home: Path, network: Network) -> None:
        self.home = home
        self._network = network
        head = network.hosts[0].address
        roles = ("lighthouse,coordinator,agent", "agent", "agent")
        self.all = [
            Machine(name, host, [head], home / name, role)
            for name, host, role in zip("abc", network.hosts, roles, strict=False)
        ]
        self.head = self.all[0]

    @contextmanager
    def powered(self) -> Iterator[None]:
        """All of them run until the end. The head is the first node, so it gets rank 0 and the TCPStore of a job."""
        try:
            try:
                self.head.boot()
                wait("the head", lambda: bool(self.nodes()))
                for machine in self.all[1:]:
                    machine.boot()
                wait("a suite", lambda: len(self.nodes()) == len(self.all))
            except TimeoutError as error:
                raise AssertionError("\n".join([str(error), *(machine.said() for machine in self.all)])) from None
            yield
        finally:
            for machine in self.all:
                machine.lose_power()

    def cut_power(self, machines: Iterable[Machine]) -> None:
        """Turns these machines off at once, so that they send no last message.

        Their networks end too. Otherwise the kernel would go on sending what their processes had written last.
        """
        machines = list(machines)
        for machine in machines:
            self._network.destroy(machine.host)
        for machine in machines:
            machine.lose_power()

    def boot(self, machines: Iterable[Machine]) -> None:
        """They have power again."""
        for machine in machines:
            machine.host = self._network.create(machine.host.address)
            machine.boot()

    def submit(self, name: str, *arguments: str) -> Path:
        """Starts a job; returns the directory of its logs."""
        logs = self.home / f"{name}-logs"
        command = [str(BIN / "seamark"), "run", "--name", name, "--log-dir", str(logs), *arguments]
        with (self.home / f"{name}-run").open("wb") as output:
            follower = subprocess.Popen(
                [*self.head.host.prefix, *command], env=self.head.environment, stdout=output, stderr=output
            )
        wait(f"job {name}", lambda: bool(self.job(name)))
        # It would end the job, were it asked to end; the job is the suite's.
        follower.send_signal(signal.SIGKILL)
        follower.wait()
        return logs

    def status(self) -> dict[str, Any]:
        """What ``seamark status --json`` says; empty while nobody answers."""
        return self.head.status()

    def nodes(self) -> dict[str, dict[str, Any]]:
        """By name, the status of the nodes that the coordinator hears."""
        return {node["node"]: node for node in self.status().get("coordinator", {}).get("nodes", [])}

    def job(self, name: str) -> dict[str, Any]:
        """The status of a job; empty while nobody knows it."""
        jobs = self.status().get("coordinator", {}).get("jobs", [])
        return next((dict(job) for job in jobs if job["job"] == name), {})


def wait(what: str, condition: Callable[[], bool], patience: float = PATIENCE) -> None:
    """Until it is so; what is dear to ask is asked a quarter of the time.

    Raises:
        TimeoutError: it did not come.
    """
    asked = time.monotonic()
    until = asked + patience
    while not condition():
        if time.monotonic() > until:
            raise TimeoutError(f"{what}: not within {patience:g} s")
        time.sleep(max(0.02, 3.0 * (time.monotonic() - asked)))
        asked = time.monotonic()


def _addresses(heads: Sequence[str], port: int) -> str:
    return ",".join(f"tcp://{head}:{port}" for head in heads)


def _children(pid: int) -> list[int]:
    """The processes below this one, as they are now."""
    found: list[int] = []
    todo = [pid]
    while todo:
        parent = todo.pop()
        try:
            text = Path(f"/proc/{parent}/task/{parent}/children").read_text()
        except OSError:
            continue
        todo += (below := [int(pid_text) for pid_text in text.split()])
        found += below
    return found


def can_have_machines() -> str:
    """Why this user has no such hosts; empty if it has."""
    if os.geteuid() != 0:
        return "needs root"
    done = subprocess.run(["unshare", "--pid", "--fork", "--mount-proc", "true"], capture_output=True, check=False)
    return f"needs PID namespaces: {done.stderr.decode().strip()}" if done.returncode else ""
