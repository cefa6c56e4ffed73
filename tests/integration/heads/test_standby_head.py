"""Two heads share a PostgreSQL database. The leading one is frozen, or stops in order, and the other one goes on."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from support.postgres_server import postgres_server
from support.standalone import Run, wait_for
from support.suite import Suite, free_ports

pytestmark = pytest.mark.suite

HEAD = ("up", "--roles", "lighthouse,coordinator")


def hosts(home: Path, database: str) -> tuple[Suite, Suite, Suite]:
    """Two heads, and the nodes. Each has directories and a loopback address of its own."""
    ports = free_ports(3)
    names = ("LIGHTHOUSE_ADDRESS", "LIGHTHOUSE_EVENTS", "COORDINATOR_ADDRESS")
    addresses = {
        f"SEAMARK_{name}": f"tcp://127.0.0.2:{port}, tcp://127.0.0.3:{port}"
        for name, port in zip(names, ports, strict=True)
    }
    first, second, nodes = (Suite(home / name, agents=2, slots=2, keys=name == "a") for name in ("a", "b", "n"))
    for one in (first, second, nodes):
        one.env |= {**addresses, "SEAMARK_SECURITY_KEYS": first.env["SEAMARK_SECURITY_KEYS"]}
    for head, host in ((first, "127.0.0.2"), (second, "127.0.0.3")):
        head.env |= {"SEAMARK_AGENT_HOST": host, "SEAMARK_COORDINATOR_DATABASE": database}
    return first, second, nodes


def heads(suite: Suite, state: str) -> list[str]:
    """The hosts whose lighthouse and coordinator are in this state: ``leads`` or ``waits``."""
    found = (suite.status()["coordinator"] or {}).get("heads", [])
    return [one["address"].split(":")[1].strip("/") for one in found if one[state]]


def leaders(suite: Suite) -> list[str]:
    """The hosts of the leading lighthouse and coordinator."""
    return heads(suite, "leads")


@contextlib.contextmanager
def frozen(head: Suite) -> Iterator[None]:
    """Within this context, supervisord and all daemons stand still."""
    supervisord = head.supervisord()
    processes = [supervisord, *supervisord.children()]
    for process in processes:
        process.suspend()
    try:
        yield
    finally:
        for process in processes:
            process.resume()


def replace_a_rank(run: Run, iteration: int) -> None:
    kept = run.pid(0)
    run.kill(1)
    for rank in range(2):
        run.wait_entered(rank, iteration)
    assert run.pid(0) == kept, "only the killed rank is replaced"


@contextlib.contextmanager
def training(home: Path, database: str) -> Iterator[tuple[Suite, Suite, Suite, Run]]:
    """Two heads, and a training on two nodes. It ends when the block does."""
    first, second, nodes = hosts(home, database)
    until = home / "until"
    pace = ("--steps", "1000000", "--until", str(until), "--pause", "0.5")
    with contextlib.ExitStack() as ending:
        pool = ending.enter_context(ThreadPoolExecutor(2))
        ending.callback(lambda: list(pool.map(Suite.end, (first, second))))
        ending.callback(nodes.end)
        first.command(*HEAD)
        others = pool.submit(second.command, *HEAD)
        nodes.command("up", "--roles", "agent", "--agents", "2")
        others.result()
        wait_for("one leader and one standby", lambda: leaders(nodes) == ["127.0.0.2"] * 2)
        run = nodes.run(home / "job", "--nnodes", "2", "--nproc-per-node", "1", name="train", arguments=pace)
        ending.callback(run.close)
        run.wait_step(1, 3, 0)
        yield first, second, nodes, run
        until.write_text("1")
        assert run.finish() == 0, run.text()
        first.command("down")
        assert "succeeded" in first.command("why", "train"), "without a coordinator, the command reads the database"


@pytest.mark.timeout(120)
def test_the_standby_takes_over_and_no_worker_restarts(tmp_path: Path, postgres_url: str) -> None:
    with training(tmp_path, postgres_url) as (first, second, nodes, run):
        processes = [run.pid(rank) for rank in range(2)]
        with frozen(first):
            wait_for("the standby", lambda: leaders(nodes) == ["127.0.0.3"] * 2)
            assert [run.pid(rank) for rank in range(2)] == processes
            replace_a_rank(run, 1)
        wait_for("the first head as standby", lambda: heads(nodes, "waits") == ["127.0.0.2"] * 2)
        second.command("down", "--keep-jobs")
        wait_for("the first head", lambda: leaders(nodes) == ["127.0.0.2"] * 2)
        replace_a_rank(run, 2)


@pytest.mark.long
@pytest.mark.timeout(240)
def test_a_lost_database_and_silent_agents_cost_no_worker(tmp_path: Path) -> None:
    with postgres_server() as server, training(tmp_path, server.url) as (first, _, nodes, run):
        processes = [run.pid(rank) for rank in range(2)]
        server.kill()
        wait_for("no leader", lambda: not leaders(nodes))
        server.start()
        wait_for("both leaders", lambda: len(leaders(nodes)) == 2)
        assert [run.pid(rank) for rank in range(2)] == processes
        replace_a_rank(run, 1)

        # A leader gives way only after it has heard a node, and while a standby waits.
        nodes.wait_healthy()
        wait_for("both standbys", lambda: len(heads(nodes, "waits")) == 2)
        before = leaders(nodes)
        agents = nodes.supervisord().children()
        for agent in agents:
            agent.suspend()
        # Each daemon lets the other head try.
        changed = [{"127.0.0.2": "127.0.0.3", "127.0.0.3": "127.0.0.2"}[head] for head in before]
        wait_for("the other leaders", lambda: leaders(first) == changed)
        for agent in agents:
            agent.resume()
        replace_a_rank(run, 2)
