"""Two heads that can be destroyed, their database, and three nodes with jobs: each host has a network of its own."""

from __future__ import annotations

import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import psutil

from harness.children import Child
from harness.network import Host, Network
from support.census import lives
from support.checkout import PROGRAMS
from support.machines import BIN, COORDINATOR, LIGHTHOUSE, Machine, wait
from support.postgres_server import PostgresServer, postgres_server
from support.standalone import TORCH, Run, descendants_of, wait_for

DATABASE_PORT = 5432
HOSTS = 6
NODES = "cde"
SLOTS = "8"
PATIENCE = 60.0


class Job(Run):
    """A job of ``work_on.py`` with a rank on each node.

    Args:
        heads: its suite.
        kind: what its ranks do.
    """

    def __init__(self, heads: Heads, name: str, kind: str) -> None:
        options = {
            "wrapped": TORCH,
            "plain": ("--preload", "none"),
            "shards": ("--preload", "none", "--independent"),
            "once": ("--preload", "none"),
        }
        node = heads.nodes[0]
        home = heads.home / "nodes" / name
        super().__init__(
            home,
            *options[kind],
            *("--nnodes", str(len(NODES)), "--max-restarts", "1000"),
            env=node.environment,
            prefix=node.host.prefix,
            name=name,
            script=PROGRAMS / "work_on.py",
            arguments=(str(home / "out"), kind),
        )
        self.kind = kind
        self.ranks = range(len(NODES))
        self.expected = [1 for _ in self.ranks]
        """By rank: how many processes it should have had so far."""

    def starts(self, rank: int) -> list[dict[str, Any]]:
        """What each process of the rank said first."""
        return [report for report in self.reports(rank) if report["event"] == "started"]

    def pid(self, rank: int) -> int:
        """The rank's newest process."""
        return int(self.starts(rank)[-1]["pid"])

    def hurt(self, victim: int) -> None:
        """Kills this rank, and expects what follows from it."""
        self.kill(victim)
        for rank in self.ranks:
            # Without the wrapper the others can't go on, unless they are independent.
            self.expected[rank] += rank == victim or self.kind == "plain"

    def works(self, since: float = 0.0) -> bool:
        """Whether each rank has had the processes that it should have had, and all of the newest work together.

        Args:
            since: a step or a completion counts from then on.
        """
        self.check_alive()
        starts = [self.starts(rank) for rank in self.ranks]
        if list(map(len, starts)) != self.expected:
            return False
        since = max(since, *(of_rank[-1]["at"] for of_rank in starts))
        latest = [self._latest(rank) for rank in self.ranks]
        done = all(report["event"] in ("step", "completed") and report["at"] > since for report in latest)
        return done and len({report.get("iteration") for report in latest}) == 1

    def _latest(self, rank: int) -> dict[str, Any]:
        pid = self.pid(rank)
        return next(report for report in reversed(self.reports(rank)) if report["pid"] == pid)


class Watch:
    """Looks all the time whether a rank of a job below this directory has two processes that live."""

    def __init__(self, home: Path) -> None:
        self._home = home
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._look, name="watch", daemon=True)
        self._dead: set[int] = set()
        self.found: set[str] = set()
        self.looks = 0

    def __enter__(self) -> Watch:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._over.set()
        self._thread.join()

    def _look(self) -> None:
        while not self._over.wait(0.05):
            self.looks += 1
            for path in self._home.glob("*/out/rank_*.pids"):
                pids = [int(line) for line in path.read_text().split("\n")[:-1]]
                self._dead |= {pid for pid in pids if pid not in self._dead and not lives(pid)}
                if len(living := [pid for pid in pids if pid not in self._dead]) > 1:
                    self.found.add(f"{path}: {living}")


class Heads:
    """The suite.

    Args:
        home: directories go here; short, for the path of a Unix socket has 107 bytes at most.
        network: six hosts.
        server: the database, on the first of them.
    """

    def __init__(self, home: Path, network: Network, server: PostgresServer) -> None:
        self.home = home
        self.network = network
        self.database: Host = network.hosts[0]
        addresses = [host.address for host in network.hosts[1:3]]
        settings = {"SEAMARK_COORDINATOR_DATABASE": server.url, "SEAMARK_LIGHTHOUSE_AGENT_GRACE": "60"}
        self.heads = [
            Machine(name, host, addresses, home / name, "lighthouse,coordinator", **settings)
            for name, host in zip("ab", network.hosts[1:3], strict=True)
        ]
        self.heads[1].uptime = 1_000_000
        self.nodes = [
            Machine(name, host, addresses, home / "nodes" / name, "agent", SEAMARK_AGENT_SLOTS=SLOTS)
            for name, host in zip(NODES, network.hosts[3:], strict=True)
        ]
        self._agents: list[subprocess.Popen[bytes]] = []

    @contextmanager
    def running(self) -> Iterator[None]:
        """All of it runs until the end."""
        with ExitStack() as ending:
            for head in self.heads:
                ending.callback(head.lose_power)
                head.boot()
            ending.callback(self._end_nodes)
            for node in self.nodes:
                self._start_agent(node)
            command = [*self.nodes[0].host.prefix, sys.executable, str(PROGRAMS / "ask_heads.py")]
            self.asks = ending.enter_context(Child("asks", command, self.home, self.nodes[0].environment))
            self.ask()  # takes as long as the daemons start; wait() would then pause three times as long
            wait("all nodes", lambda: len(self.ask()["nodes"]) == len(self.nodes))
            self.wait_for_standby()
            yield

    def _start_agent(self, node: Machine) -> None:
        Path(node.environment["XDG_RUNTIME_DIR"]).mkdir(mode=0o700)
        with (self.home / "nodes" / node.name / "output").open("ab") as output:
            command = [*node.host.prefix, str(BIN / "seamark-agent")]
            agent = subprocess.Popen(command, env=node.environment, stdout=output, stderr=output)
        self._agents.append(agent)

    def _end_nodes(self) -> None:
        """Kills what there is of the nodes, and of their jobs."""

        def none_left() -> bool:
            found = descendants_of(str(self.home / "nodes"))
            for process in found:
                with suppress(psutil.NoSuchProcess):
                    process.kill()
            for agent in self._agents:
                agent.poll()
            return not found

        wait_for("the processes of the nodes to end", none_left, 20.0)

    def ask(self) -> dict[str, Any]:
        """What both daemons tell a command on a node, and when (``ask_heads.py``); waits until they answer."""
        self.asks.tell()
        return self.asks.hear(PATIENCE)

    def leaders(self) -> list[Machine]:
        """The heads that accept connections, first the coordinator's, then the lighthouse's."""
        return [head for port in (COORDINATOR, LIGHTHOUSE) for head in self.heads if head.listens(port)]

    def wait_for_standby(self) -> None:
        """Waits until the daemons of both heads show that they are there, and nothing is wrong."""
        since = time.monotonic()

        def healthy() -> bool:
            answer = self.ask()
            return answer["problems"] == [] and answer["all_heads_seen_at"] > since

        wait("a healthy suite", healthy, PATIENCE)

    def lose(self, head: Machine) -> float:
        """The host, with all that runs there, is gone. Returns the seconds until both daemons answer again."""
        at = time.monotonic()
        self.network.destroy(head.host)
        self.asks.tell()
        head.lose_power()
        return float(self.asks.hear(PATIENCE)["at"]) - at

    def bring_back(self, head: Machine, *, empty: bool) -> None:
        """A host with the same address, with the old disk or with an empty one."""
        if empty:
            head.lose_disk()
        head.host = self.network.create(head.host.address)
        head.boot()

    def logs(self) -> str:
        """The end of all logs of the daemons."""
        found = [*self.home.glob("*/state/seamark/log/*.log"), *self.home.glob("**/output")]
        return "\n".join(f"--- {path}\n{path.read_text()[-3000:]}" for path in sorted(found))


@contextmanager
def heads(home: Path, network: Network) -> Iterator[Heads]:
    """The suite, which leaves nothing behind."""
    database = network.hosts[0]
    with postgres_server(address=database.address, port=DATABASE_PORT, prefix=database.prefix) as server:
        made = Heads(home, network, server)
        with made.running():
            yield made
    wait_for("processes of the hosts to end", lambda: not descendants_of(str(home)), 20.0)
