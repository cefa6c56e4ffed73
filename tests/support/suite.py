"""A suite under supervisord as ``seamark up`` brings it up, in directories and on ports of its own."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import signal
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import psutil
import pytest

from seamarkd.cli.show.status import as_data, make_report
from seamarkd.cli.suite.supervisor import Program, supervisor_of
from seamarkd.config.loading import load
from seamarkd.config.settings import Settings
from seamarkd.remote.client import ask
from seamarkd.views.status import assess
from support.job_specs import NO_HOST_WAIT
from support.standalone import SEAMARK, Run, descendants_of, wait_for


def free_ports(count: int) -> list[int]:
    """Ports that nobody listens on, outside the ephemeral range's start so that no client gets one meanwhile."""
    found: list[int] = []
    with ExitStack() as taken:
        for port in range(10_000 + os.getpid() * 37 % 9_000, 20_000):
            probe = taken.enter_context(socket.socket())
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue
            found.append(port)
            if len(found) == count:
                return found
    raise AssertionError("no free port")


class Suite:
    """A lighthouse, a coordinator, and agents of one host.

    Args:
        home: its directories go here; short, for the path of a Unix socket has 107 bytes at most.
        agents, slots: how many agents, and worker places of each.
        keys: whether it uses keys; in a directory ``keys`` of its home.
        private: whether it is told no addresses, as by default.
        prefix: what its commands are run by, such as nsenter.
    """

    def __init__(
        self,
        home: Path,
        *,
        agents: int = 2,
        slots: int = 2,
        prefix: tuple[str, ...] = (),
        keys: bool = False,
        private: bool = False,
    ) -> None:
        self.home = home
        self.agents = agents
        self.prefix = prefix
        home.mkdir(parents=True, exist_ok=True)
        names = ("SEAMARK_LIGHTHOUSE_ADDRESS", "SEAMARK_LIGHTHOUSE_EVENTS", "SEAMARK_COORDINATOR_ADDRESS")
        addresses = (
            {} if private else dict(zip(names, (f"tcp://127.0.0.1:{port}" for port in free_ports(3)), strict=True))
        )
        self.env = {
            **{name: value for name, value in os.environ.items() if not name.startswith("SEAMARK_")},
            "XDG_RUNTIME_DIR": str(home / "run"),
            "XDG_STATE_HOME": str(home / "state"),
            **addresses,
            "SEAMARK_AGENT_NODE": "host",
            # A daemon that a test keeps away comes back in its own time, also on a slow machine.
            "SEAMARK_LIGHTHOUSE_AGENT_GRACE": "60",
            "SEAMARK_AGENT_SLOTS": str(slots),
            **NO_HOST_WAIT,
        }
        self.state = home / "state" / "seamark"
        self.keys = home / "keys"
        if keys:
            self.env["SEAMARK_SECURITY_KEYS"] = str(self.keys)
            self.command("keys", "init")
            for number in range(1, agents):
                self.command("keys", "add", f"host-{number}")
        elif not private:
            self.env["SEAMARK_SECURITY_INSECURE"] = "true"

    def call(self, *arguments: str, **env: str) -> subprocess.CompletedProcess[str]:
        """Runs ``seamark``."""
        return subprocess.run(
            [*self.prefix, *SEAMARK, *arguments],
            env=self.env | env,
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )

    def command(self, *arguments: str, code: int | None = 0, **env: str) -> str:
        """What ``seamark`` prints; it has to exit with this code, with any if None."""
        done = self.call(*arguments, **env)
        if code is not None:
            assert done.returncode == code, (
                f"{arguments}: {done.returncode}\n{done.stdout}\n{done.stderr}\n{self.logs()}"
            )
        return done.stdout + done.stderr

    def up(self) -> None:
        """Starts the daemons. Then a job can use all agents."""
        said = self.command("up", "--agents", str(self.agents))
        assert "did not reach the coordinator" not in said, f"{said}\n{self.logs()}"

    def end(self) -> None:
        """Stops the daemons in whatever state they are: also of a coordinator that can't be asked to end its jobs."""
        if self.call("down").returncode:
            self.call("down", "--keep-jobs")

    def run(self, home: Path, *options: str, **more: Any) -> Run:
        return Run(home, *options, env=self.env, prefix=self.prefix, **more)

    def keepers(self, name: str) -> list[psutil.Process]:
        """The keepers of a job, of this suite alone: another's beside it may have a job of this name."""
        found = []
        for process in psutil.process_iter():
            with contextlib.suppress(psutil.Error):
                options = dict(itertools.pairwise(process.cmdline()))
                if options.get("--job") == name and options.get("--socket", "").startswith(f"{self.home}/"):
                    found.append(process)
        return sorted(found, key=lambda process: process.pid)

    def status(self) -> dict[str, Any]:
        """What ``seamark status --json`` prints; with a daemon that answers, without the half second of a command."""
        settings = load(None, self.env, {})
        answers = ask(settings)
        if all(isinstance(answer, str) for answer in answers):
            return dict(json.loads(self.command("status", "--json", code=None)))
        return dict(json.loads(json.dumps(as_data(*answers, make_report(settings, *answers)))))

    def healthy(self) -> bool:
        """Whether ``seamark status`` would exit with 0."""
        return assess(*ask(load(None, self.env, {}))).code == 0

    def wait_healthy(self) -> None:
        try:
            wait_for("a healthy suite", self.healthy, 30.0)
        except AssertionError as error:
            raise AssertionError(f"{error}\n{self.command('status', code=None)}\n{self.logs()}") from None

    def programs(self) -> dict[str, Program]:
        with supervisor_of(self.settings()) as supervisor:
            return {program.name: program for program in supervisor.programs()}

    def settings(self) -> Settings:
        return load(None, self.env, {"paths.run": str(self.home / "run/seamark"), "paths.state": str(self.state)})

    def kill(self, *names: str) -> None:
        """kill -9 of these daemons; returns once each has a successor."""
        before = self.programs()
        for name in names:
            _kill(before[name])
        self._wait_replaced(before, names)

    def _wait_replaced(self, before: dict[str, Program], names: tuple[str, ...]) -> None:
        def replaced() -> bool:
            now = self.programs()
            return all(name in now and now[name].pid not in (0, before[name].pid) for name in names)

        wait_for(f"another {', '.join(names)}", replaced)

    @contextmanager
    def without(self, *names: str) -> Iterator[None]:
        """These daemons are killed and stay away until the block ends, for supervisord is stopped meanwhile."""
        programs = self.programs()
        supervisord = self.supervisord()
        supervisord.suspend()
        try:
            for name in names:
                _kill(programs[name])
            yield
        finally:
            supervisord.resume()
        # Nobody misses a daemon that has been away for a moment: healthy alone says nothing of its successor.
        self._wait_replaced(programs, names)
        self.wait_healthy()

    @contextmanager
    def drained(self, node: str) -> Iterator[None]:
        """The node drains until the block ends, also by an error: later tests of this suite need its slots."""
        self.command("drain", node, "--reason", "a drill")
        try:
            yield
        finally:
            self.command("undrain", node)

    def problems(self) -> str:
        """What ``seamark status`` finds wrong, a line for each; its exit code has to agree."""
        status = self.status()
        assert bool(status["problems"]) == bool(status["code"])
        return "\n".join(status["problems"])

    def kill_everything(self) -> None:
        """kill -9 of all daemons and of supervisord; returns once nothing of them is left."""
        programs = self.programs()
        supervisord = self.supervisord()
        supervisord.kill()
        for program in programs.values():
            with contextlib.suppress(ProcessLookupError):
                _kill(program)
        wait_for("them to end", lambda: not any(Path(f"/proc/{program.pid}").exists() for program in programs.values()))
        self.command("status", code=2)

    def follow(self, *arguments: str) -> Following:
        """A ``seamark`` command that goes on until it is closed and prints a JSON object per line."""
        return Following(self, arguments)

    def supervisord(self) -> psutil.Process:
        with supervisor_of(self.settings()) as supervisor:
            return psutil.Process(supervisor.pid())

    def logs(self) -> str:
        return "\n".join(
            f"--- {path.name}\n{path.read_text()[-3000:]}" for path in sorted((self.state / "log").glob("*.log"))
        )


class Following:
    """A command in the background, and what it prints."""

    def __init__(self, suite: Suite, arguments: tuple[str, ...]) -> None:
        self._path = suite.home / "followed"
        command = [*SEAMARK, *arguments]
        with self._path.open("w") as output:
            self.process = subprocess.Popen(command, env=suite.env, stdout=output)

    def printed(self) -> list[dict[str, Any]]:
        return [json.loads(line) for line in self._path.read_text().splitlines()]

    def close(self) -> None:
        self.process.terminate()
        assert self.process.wait(30.0) == -signal.SIGTERM


def _kill(program: Program) -> None:
    # One that is down has 0 for a process id, which would be this process's own group.
    if program.pid:
        os.kill(program.pid, signal.SIGKILL)


def watches(agent: int, worker: int) -> bool:
    """Whether an agent holds a pidfd of this process: what ended before nobody can tell the end of."""
    found = set()
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        for fd in Path(f"/proc/{agent}/fdinfo").iterdir():
            with contextlib.suppress(FileNotFoundError):
                found |= {line for line in fd.read_text().splitlines() if line.startswith("Pid:")}
    return f"Pid:\t{worker}" in found


@contextmanager
def suite(home: Path, *, env: dict[str, str] | None = None, **more: Any) -> Iterator[Suite]:
    """A suite that leaves nothing behind; ``env`` are more settings."""
    made = Suite(home, **more)
    made.env |= env or {}
    try:
        made.up()
        yield made
    finally:
        made.end()
    wait_for("processes of the suite to end", lambda: not descendants_of(str(home)), 20.0)


@contextmanager
def small_disk(place: Path, size: str) -> Iterator[tuple[int, tuple[str, ...]]]:
    """A file system of this size (as tmpfs takes it) at this place, in a mount namespace of its own.

    Yields:
        The process that holds the namespace, and what a command has to be run by to be in it.
    """
    place.mkdir(parents=True, exist_ok=True)
    user = [] if os.geteuid() == 0 else ["--map-root-user"]
    mount = f"mount -t tmpfs -o size={size} tmpfs '{place}' && echo mounted && exec sleep infinity"
    holder = subprocess.Popen(["unshare", "--mount", *user, "sh", "-c", mount], stdout=subprocess.PIPE, text=True)
    try:
        assert holder.stdout is not None
        if holder.stdout.readline() != "mounted\n":
            pytest.skip("this host allows no mount namespace")
        join = ["--user", "--preserve-credentials"] if user else []
        yield holder.pid, ("nsenter", "--target", str(holder.pid), "--mount", *join)
    finally:
        holder.kill()
        holder.wait()
