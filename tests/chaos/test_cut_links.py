"""Two hosts can't reach each other, although both reach the head: the ranks of one move to a spare host."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from harness.hosts import Hosts
from support.standalone import TORCH
from support.training_hosts import hosts_of

pytestmark = pytest.mark.chaos

SCRIPT = """
import json, os, pathlib, time
import torch, torch.distributed as dist
import seamark

HERE = pathlib.Path(__file__).parent

@seamark.Wrapper(idle_timeout=2.0)
def train(call: seamark.CallWrapper):
    dist.init_process_group("gloo")
    world = torch.ones(1)
    dist.all_reduce(world)
    line = {"node": os.environ["SEAMARK_NODE"], "pid": os.getpid(), "iteration": call.iteration, "world": int(world)}
    with open(HERE / f"said-{call.state.initial_rank}", "a") as file:
        file.write(json.dumps(line) + "\\n")
    finish = torch.zeros(1)
    while not finish:
        finish.fill_(float((HERE / "finish").exists()))
        dist.all_reduce(finish, dist.ReduceOp.MIN)
        call.ping()
        time.sleep(0.02)

train()
"""
PLAIN = """
import datetime, json, os, pathlib, time
import torch, torch.distributed as dist

HERE = pathlib.Path(__file__).parent
dist.init_process_group("gloo", timeout=datetime.timedelta(seconds=5))
start = torch.tensor([time.time()])
dist.broadcast(start, 0)
line = {"node": os.environ["SEAMARK_NODE"], "pid": os.getpid(), "iteration": float(start)}
with open(HERE / f"said-{os.environ['RANK']}", "a") as file:
    file.write(json.dumps(line) + "\\n")
finish = torch.zeros(1)
while not finish:
    finish.fill_(float((HERE / "finish").exists()))
    dist.all_reduce(finish, dist.ReduceOp.MIN)
    time.sleep(0.02)
"""
"""It ends by an exception when a collective takes too long, as under torchrun."""


def said(hosts: Hosts) -> list[dict[str, Any]]:
    """What both ranks said last, if they are in the same iteration."""
    paths = [hosts.home / f"said-{rank}" for rank in range(2)]
    if not all(path.exists() for path in paths):
        return []
    # A line may be half written.
    whole = [path.read_text().rpartition("\n")[0].splitlines() for path in paths]
    last = [json.loads(lines[-1]) for lines in whole if lines]
    return last if len(last) == 2 and last[0]["iteration"] == last[1]["iteration"] else []


def on(hosts: Hosts, node: str) -> Callable[[], bool]:
    """Whether a rank works on this node."""
    return lambda: node in [line["node"] for line in said(hosts)]


@pytest.fixture
def job(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Hosts]:
    """Three hosts, and a job with a rank on two of them; with the parameter ``plain`` it has no wrapper."""
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "tun0")
    home: Path = tmp_path_factory.mktemp("s")
    plain = getattr(request, "param", "") == "plain"
    with hosts_of(home, 3) as hosts:
        script = home / "train.py"
        script.write_text(PLAIN if plain else SCRIPT)
        policy = ("--restart-policy", "any-failed") if plain else ()
        hosts.run("job", *TORCH, *policy, "--nnodes", "2", str(script))
        hosts.wait("both ranks", lambda: bool(said(hosts)))
        yield hosts
        (home / "finish").touch()
        output = home / "run" / "output"
        hosts.wait("the end", lambda: "all 2 ranks completed" in output.read_text())


def test_ranks_leave_a_host_that_cannot_reach_another_one(job: Hosts) -> None:
    for both_ways in (False, True):
        before = said(job)
        first, second = (line["node"] for line in before)
        (spare,) = job.nodes.keys() - {first, second}
        job.network.mend()
        job.network.cut_way(job.nodes[second], job.nodes[first])
        if both_ways:
            job.network.cut_way(job.nodes[first], job.nodes[second])
        job.wait("a rank on the spare host", on(job, spare))
        now = said(job)
        assert [line["world"] for line in now] == [2, 2]
        (stayed,) = (line["node"] for line in before if line["pid"] in {line["pid"] for line in now})
        left = second if stayed == first else first
        status = job.status()
        reasons = {node["node"]: node["reason"] for node in status["coordinator"]["nodes"]}
        assert reasons == {left: f"can't reach {stayed}", stayed: f"can't reach {left}", spare: ""}
        assert f"node {left} can't reach {stayed}" in status["problems"]
        assert f"on {left} lost: node {left} can't reach {stayed}" in " ".join(job.command("why", "job").split())


@pytest.mark.long
def test_the_store_leaves_a_host_that_reaches_no_other_one(job: Hosts) -> None:
    """The first rank's host has the TCPStore."""
    first, second = (line["node"] for line in said(job))
    (spare,) = job.nodes.keys() - {first, second}
    for other in (second, spare):
        job.network.cut_way(job.nodes[first], job.nodes[other])
    job.wait("a rank on the spare host", on(job, spare))
    assert {line["node"] for line in said(job)} == {second, spare}


@pytest.mark.long
@pytest.mark.parametrize("job", ["plain"], indirect=True)
def test_a_plain_job_starts_again_on_a_spare_host(job: Hosts) -> None:
    first, second = (line["node"] for line in said(job))
    (spare,) = job.nodes.keys() - {first, second}
    job.network.cut_way(job.nodes[first], job.nodes[second])
    job.wait("a rank on the spare host", on(job, spare))
    assert f"can't reach {first}" in " ".join(job.command("why", "job").split())
