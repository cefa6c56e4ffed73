"""The pods of conf/kubernetes/ train together. A hosts file of their own is their name server."""

from __future__ import annotations

import copy
import json
import os
import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from harness.network import Network, NoNamespaces
from support.checkout import ROOT
from support.pods import Pod, make_keys, manifest
from support.standalone import TORCH, wait_for

pytestmark = [
    pytest.mark.suite,
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to make containers"),
]

NODES = ("seamark-node-0", "seamark-node-1")
SCRIPT = """
import os, pathlib, time
import torch, torch.distributed as dist
import seamark

DATA, NODE = pathlib.Path("/data"), os.environ["SEAMARK_NODE"]

@seamark.Wrapper()
def train(call: seamark.CallWrapper) -> None:
    seamark.on_preemption((DATA / f"saved-{NODE}").touch)
    dist.init_process_group("gloo")
    finish = torch.zeros(1)
    while not finish:
        (DATA / f"step-{call.iteration}-{NODE}").touch()
        finish[0] = (DATA / "finish").exists()
        dist.all_reduce(finish, dist.ReduceOp.MIN)
        call.ping()
        time.sleep(0.05)

if __name__ == "__main__":
    train()
"""


class Cluster:
    """The head, two nodes, and a pod that submits jobs. The hosts file names no pod yet."""

    def __init__(self, home: Path, network: Network) -> None:
        self.home = home
        self._addresses = [host.address for host in network.hosts]
        self._prefixes = [host.prefix for host in network.hosts]
        self.data = home / "data"
        self.data.mkdir()
        self.data.chmod(0o777)
        self._keys = home / "keys"
        make_keys(self._keys, NODES)
        self._hosts = home / "hosts"
        self._hosts.write_text("127.0.0.1 localhost\n")
        self.pods: dict[str, Pod] = {}

    def start(self, name: str, place: int, spec: dict[str, Any]) -> Pod:
        """Starts a pod on a host; with the volumes of the one that had its name before."""
        pod = Pod(
            self.home / name,
            spec,
            name,
            self._addresses[place],
            keys=self._keys,
            hosts=self._hosts,
            network=self._prefixes[place],
            data=self.data,
        )
        self.pods[name] = pod
        return pod

    def publish_names(self, *places: int) -> None:
        """The name server learns on which hosts the head and the nodes are."""
        names = zip(places, ("seamark-head-0", *NODES), strict=True)
        lines = [f"{self._addresses[place]} {name}.seamark {name}\n" for place, name in names]
        # Not replaced: the containers have this file.
        self._hosts.write_text("".join(["127.0.0.1 localhost\n", *lines]))

    def iterations(self, node: str) -> list[int]:
        """The iterations in which the rank on this node has made a step; -1 before the first."""
        return [-1, *(int(path.name.split("-")[1]) for path in self.data.glob(f"step-*-{node}"))]

    def wait_for_step(self, node: str, after: int) -> None:
        """Waits until the rank on this node has made a step in a later iteration."""
        wait_for(f"a step on {node}", lambda: max(self.iterations(node)) > after)


def spec_of(kind: str, name: str) -> dict[str, Any]:
    return copy.deepcopy(manifest(kind, name)["spec"]["template"]["spec"])


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    try:
        network = Network(4)
    except (NoNamespaces, OSError) as error:
        pytest.skip(f"needs network namespaces and TUN devices: {error}")
    with network:
        made = Cluster(tmp_path_factory.mktemp("k"), network)
        try:
            for place, name in enumerate(("seamark-head-0", *NODES)):
                made.start(name, place, spec_of("StatefulSet", name.rpartition("-")[0]))
            lighthouse = made.home / "seamark-head-0/state/state/log/lighthouse.log"
            wait_for("the head to wait", lambda: lighthouse.exists() and "waiting up to 20 s" in lighthouse.read_text())
            made.publish_names(0, 1, 2)
            yield made
        finally:
            for pod in made.pods.values():
                pod.container.close()


def test_the_pods_train_save_and_come_back(cluster: Cluster) -> None:
    for name, pod in cluster.pods.items():
        wait_for(f"{name} to be ready", pod.ready)
        doctor = pod.container.run("seamark", "doctor")
        assert doctor.returncode == 0, doctor.stdout

    (cluster.data / "train.py").write_text(SCRIPT)
    job = spec_of("Job", "train")
    job["containers"][0] |= {"command": ["seamark", "run", "--nnodes", "2", *TORCH], "args": ["/data/train.py"]}
    run = cluster.start("train", 3, job).container
    for node in NODES:
        cluster.wait_for_step(node, -1)

    leaving = cluster.pods[NODES[1]].container
    # Kubernetes also changes the file of running pods.
    (cluster.home / NODES[1] / "settings/seamark.toml").write_text("a mistake")
    leaving.terminate()
    assert leaving.wait() == 143, leaving.said()
    assert [path.name for path in cluster.data.glob("saved-*")] == [f"saved-{NODES[1]}"]
    after = max(cluster.iterations(NODES[1]))
    shutil.rmtree(cluster.home / NODES[1])
    cluster.start(NODES[1], 2, spec_of("StatefulSet", "seamark-node"))
    cluster.wait_for_step(NODES[1], after)

    # With too little memory, the kernel kills the whole container. Kubernetes starts it again with the same volumes.
    cluster.pods[NODES[0]].container.close()
    after = max(cluster.iterations(NODES[0]))
    cluster.start(NODES[0], 1, spec_of("StatefulSet", "seamark-node"))
    cluster.wait_for_step(NODES[0], after)

    (cluster.data / "finish").touch()
    assert run.wait() == 0, run.said()


@pytest.mark.long
def test_replica_groups_in_pods_find_each_other(cluster: Cluster) -> None:
    script = str(ROOT / "examples/train_replicas.py")

    def train(name: str) -> str:
        options = ("--name", name, *TORCH, script, "--replica-id", name, "--steps", "5")
        done = cluster.pods["seamark-head-0"].container.run("seamark", "run", *options, "--report", f"/data/{name}")
        assert done.returncode == 0, done.stderr
        return str(json.loads((cluster.data / name).read_text().splitlines()[-1])["digest"])

    with ThreadPoolExecutor() as threads:
        assert len(set(threads.map(train, "ab"))) == 1


@pytest.mark.long
def test_the_nodes_find_the_head_at_its_next_address(cluster: Cluster) -> None:
    head = cluster.pods["seamark-head-0"].container
    assert head.zombies() == []
    head.terminate()
    assert head.wait() == 143, head.said()
    cluster.publish_names(3, 1, 2)
    head = cluster.start("seamark-head-0", 3, spec_of("StatefulSet", "seamark-head")).container
    wait_for("a healthy suite", lambda: head.run("seamark", "status").returncode == 0)
    nodes = json.loads(head.run("seamark", "status", "--json").stdout)["coordinator"]["nodes"]
    assert [node["node"] for node in nodes] == list(NODES)
