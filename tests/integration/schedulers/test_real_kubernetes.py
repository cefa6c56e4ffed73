"""The shipped manifests on a real Kubernetes, changed only in their image, volumes and sizes."""

from __future__ import annotations

import json
import os
import re
import secrets
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from support.checkout import PROGRAMS, ROOT
from support.kubernetes_cluster import (
    ADDRESS,
    IMAGE,
    NODE,
    PATIENCE,
    Cluster,
    Pod,
    Resource,
    kubernetes,
    require_kubernetes,
)
from support.pods import MANIFESTS, make_keys
from support.sealed_host import remains_of
from support.standalone import torchrun, wait_for

pytestmark = [pytest.mark.timeout(1800), pytest.mark.waits]

PLAIN_SCRIPT = PROGRAMS / "unchanged/pod_training.py"
EXAMPLE = ROOT / "examples/train_bytes.py"
EXAMPLE_STEPS = "--steps=250"
HEAD = "seamark-head-0"
SUITE_IMAGE = "registry.example.org/seamark"
POD = "/spec/template/spec"
CONTAINER = f"{POD}/containers/0"
KUBELET_SYSCTLS = ("vm/overcommit_memory", "vm/panic_on_oom", "kernel/panic", "kernel/panic_on_oops")
KUBELET_SYSCTLS += ("kernel/keys/root_maxkeys", "kernel/keys/root_maxbytes")
"""What a kubelet with the rights of root changes."""


def sysctls() -> dict[str, str]:
    return {name: Path("/proc/sys", name).read_text() for name in KUBELET_SYSCTLS}


@pytest.fixture
def home(tmp_path: Path) -> Iterator[Path]:
    """The directory for a cluster. Afterwards the machine must be as it was, also if the test has failed."""
    require_kubernetes()
    before = sysctls()
    yield tmp_path
    assert remains_of(os.getpid()) == []
    assert list(tmp_path.iterdir()) == []
    assert sysctls() == before


@pytest.fixture
def cluster(home: Path) -> Iterator[Cluster]:
    with kubernetes(home, {"train.py": PLAIN_SCRIPT, "examples/train_bytes.py": EXAMPLE}) as made:
        yield made


@pytest.fixture
def data(cluster: Cluster) -> Path:
    """The shared volume of the claim ``training-data``."""
    directory = cluster.add_volume("shared", "ReadWriteMany")
    spec = {"accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": "1Gi"}}, "volumeName": "shared"}
    claim = {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "training-data"}, "spec": spec}
    cluster.create(claim)
    return directory


def with_test_image(name: str) -> list[Resource]:
    repository, tag = IMAGE.split(":")
    return [{"name": name, "newName": repository, "newTag": tag}]


def patch(kind: str, name: str, values: dict[str, Any]) -> Resource:
    """Replaces the value at each path. A path that ends with a dash appends it to a list."""
    steps = [
        {"op": "add" if path.endswith("-") else "replace", "path": path, "value": value}
        for path, value in values.items()
    ]
    return {"target": {"kind": kind, "name": name}, "patch": json.dumps(steps)}


def steps_of(pod: Pod) -> list[int]:
    return [int(step) for step in re.findall(r"step (\d+) loss", pod.output)]


def weights_in(output: str) -> str:
    (weights,) = set(re.findall(r"final parameters sha256 (\w{64})", output))
    return weights


def index_of(pod: Pod) -> int:
    return int(pod.labels["batch.kubernetes.io/job-completion-index"])


def lose(cluster: Cluster, how: Callable[[Pod], None], *lost: Pod) -> list[Pod]:
    """Takes pods away, and returns their replacements once these run. No other pod may end meanwhile."""
    others = [pod for pod in cluster.pods if pod not in lost and not pod.is_deleted]
    count = len(cluster.pods)
    for pod in lost:
        how(pod)

    def are_replaced() -> bool:
        assert [pod.name for pod in others if pod.has_ended or pod.is_deleted] == []
        running = [pod for pod in cluster.pods[count:] if pod.phase != "Pending"]
        return len(running) >= len(lost) and all(pod.is_deleted and pod.is_output_complete for pod in lost)

    cluster.wait_for(f"the replacement of {lost[0].name}", are_replaced)
    return cluster.pods[count:]


def wait_for_steps(cluster: Cluster, pod: Pod) -> None:
    """Waits until the pod has printed some more steps."""
    enough = len(steps_of(pod)) + 4

    def has_trained() -> bool:
        assert [each.name for each in cluster.pods if each.has_ended and not each.is_deleted] == []
        return len(steps_of(pod)) >= enough

    cluster.wait_for(f"steps in {pod.name}", has_trained)


def finish(cluster: Cluster, *pods: Pod) -> None:
    """Waits until Kubernetes calls the Job complete, and for all output of these pods."""

    def outcome() -> set[str]:
        conditions = cluster.kubectl("get", "job", "train", "--output=jsonpath={.status.conditions[*].type}")
        return set(conditions.split()) & {"Complete", "Failed"}

    cluster.wait_for("the end of the pods", lambda: all(pod.has_ended and pod.is_output_complete for pod in pods))
    assert cluster.wait_for("the end of the Job", outcome) == {"Complete"}


def check_survivors(cluster: Cluster, *survivors: Pod) -> None:
    """Only the test has taken pods away, and no container has restarted."""
    listed = json.loads(cluster.kubectl("get", "pods", "--output=json"))["items"]
    assert {pod["metadata"]["uid"] for pod in listed} == {pod.resource["metadata"]["uid"] for pod in survivors}
    assert {pod.restarts for pod in cluster.pods} == {0}


def test_an_indexed_job_loses_each_pod_twice(cluster: Cluster, data: Path) -> None:
    (data / "hold").touch()
    cluster.kubectl("create", "secret", "generic", "seamark", f"--from-literal=secret={secrets.token_hex(32)}")
    sizes = {
        "/spec/parallelism": 2,
        "/spec/completions": 2,
        f"{CONTAINER}/resources": {},
        f"{CONTAINER}/env/1": {"name": "PET_NNODES", "value": "2"},
        f"{CONTAINER}/env/2": {"name": "PET_NPROC_PER_NODE", "value": "1"},
    }
    changes = {"images": with_test_image("registry.example.org/train"), "patches": [patch("Job", "train", sizes)]}
    cluster.apply([ROOT / "examples/schedulers/indexed-job.yaml"], changes)
    cluster.wait_for("two pods", lambda: len(cluster.pods) == 2)
    pods = {index_of(pod): pod for pod in cluster.pods}
    wait_for_steps(cluster, pods[0])

    losses = [(1, cluster.delete), (0, cluster.evict), (1, cluster.evict), (0, cluster.delete)]
    for index, how in losses:
        lost = pods[index]
        (pods[index],) = lose(cluster, how, lost)
        assert index_of(pods[index]) == index
        assert lost.exit_code == 143
        wait_for_steps(cluster, pods[index])
        assert steps_of(pods[index])[0] == steps_of(lost)[-1] + 1, "no step is lost or repeated"

    lost = pods[0]
    (pods[0],) = lose(cluster, cluster.delete_without_grace, lost)
    wait_for_steps(cluster, pods[0])
    assert steps_of(pods[0])[0] >= steps_of(lost)[0], "the state of the last loss, or a newer one"

    (data / "hold").unlink()
    finish(cluster, *pods.values())
    check_survivors(cluster, *pods.values())
    expected = weights_in(torchrun(PLAIN_SCRIPT, timeout=PATIENCE))
    for pod in pods.values():
        assert weights_in(pod.output) == expected
        assert re.search(r"succeeded.*\b5 restarts", pod.output.splitlines()[-1])


def place_on_lost_node(cluster: Cluster, pod: Pod, address: str) -> None:
    target = {"apiVersion": "v1", "kind": "Node", "name": "lost"}
    cluster.create({"apiVersion": "v1", "kind": "Binding", "metadata": {"name": pod.name}, "target": target})
    status = {"status": {"podIP": address, "podIPs": [{"ip": address}]}}
    cluster.kubectl("patch", "pod", pod.name, "--subresource=status", f"--patch={json.dumps(status)}")


@pytest.mark.long
def test_the_pod_of_an_unreachable_node_is_replaced_unless_it_answers(cluster: Cluster, data: Path) -> None:
    """The node has no kubelet, so Kubernetes itself finds it unreachable, and evicts its pods."""
    cluster.create({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "lost"}})
    cluster.kubectl("cordon", NODE)
    changes = {
        "/spec/parallelism": 2,
        "/spec/completions": 2,
        f"{POD}/terminationGracePeriodSeconds": 1,
        f"{CONTAINER}/command": ["sleep", "infinity"],
        f"{CONTAINER}/resources": {},
        f"{CONTAINER}/env": [],
    }
    job = {"images": with_test_image("registry.example.org/train"), "patches": [patch("Job", "train", changes)]}
    cluster.apply([ROOT / "examples/schedulers/indexed-job.yaml"], job)
    cluster.wait_for("two pods", lambda: len(cluster.pods) == 2)
    answering, silent = cluster.pods
    for pod, address in [(answering, ADDRESS), (silent, "10.88.0.200")]:
        place_on_lost_node(cluster, pod, address)
        tolerations = [each | {"tolerationSeconds": 1} for each in pod.resource["spec"]["tolerations"]]
        cluster.kubectl("patch", "pod", pod.name, f"--patch={json.dumps({'spec': {'tolerations': tolerations}})}")
    cluster.kubectl("uncordon", NODE)
    terminating = ("get", "job", "train", "--output=jsonpath={.status.terminating}")
    cluster.wait_for("the evictions", lambda: cluster.kubectl(*terminating) == "2")
    assert len(cluster.pods) == 2

    # Without kube-proxy, the API server has only its own address.
    api = [{"name": "KUBERNETES_SERVICE_HOST", "value": ADDRESS}, {"name": "KUBERNETES_SERVICE_PORT", "value": "6443"}]
    direct = {"op": "add", "path": f"{CONTAINER}/env", "value": api}
    patches = [{"target": {"kind": "Deployment"}, "patch": json.dumps([direct])}]
    cluster.apply(
        [ROOT / "examples/schedulers/lost-pods.yaml"], {"images": with_test_image("python"), "patches": patches}
    )
    cluster.wait_for("the watcher and a replacement", lambda: sum(pod.is_ready for pod in cluster.pods) == 2)
    assert index_of(cluster.pods[-1]) == index_of(silent)
    assert silent.is_deleted
    assert not answering.is_deleted


@pytest.fixture
def suite(cluster: Cluster, data: Path) -> dict[str, Pod]:
    """The pods of a standing cluster by name, installed by the commands of docs/operate/kubernetes.md."""
    cluster.kubectl("label", "namespace", "default", "pod-security.kubernetes.io/enforce=restricted")
    cluster.add_volume("disk", "ReadWriteOnce")
    with tempfile.TemporaryDirectory() as place:
        make_keys(Path(place, "keys"), ["seamark-node-0", "seamark-node-1"])
        for key in Path(place, "keys").iterdir():
            cluster.host.write(f"/root/cluster-keys/{key.name}", key.read_bytes())
    cluster.kubectl("create", "secret", "generic", "seamark-keys", "--from-file=/root/cluster-keys")
    small = {f"{CONTAINER}/resources/requests": {"cpu": "100m", "memory": "100Mi"}}
    shared = {
        f"{POD}/volumes/-": {"name": "data", "persistentVolumeClaim": {"claimName": "training-data"}},
        f"{CONTAINER}/volumeMounts/-": {"name": "data", "mountPath": "/data"},
    }
    patches = [patch("StatefulSet", "seamark-head", small), patch("StatefulSet", "seamark-node", small | shared)]
    cluster.apply([MANIFESTS], {"images": with_test_image(SUITE_IMAGE), "patches": patches})
    cluster.wait_for("three ready pods", lambda: sum(pod.is_ready for pod in cluster.pods) == 3)
    wait_for_nodes(cluster)
    return {pod.name: pod for pod in cluster.pods}


def wait_for_nodes(cluster: Cluster) -> None:
    status = ("kubectl", "exec", HEAD, "--", "seamark", "status", "--json")

    def is_healthy() -> bool:
        done = cluster.host.attempt(*status)
        return done.returncode == 0 and len(json.loads(done.stdout)["coordinator"]["nodes"]) == 2

    cluster.wait_for("a healthy suite with both nodes", is_healthy)


def submit(cluster: Cluster, changes: dict[str, Any]) -> Pod:
    """Applies job.yaml with one rank on each node, and returns its pod once the ranks train."""
    count = len(cluster.pods)
    one_rank_per_node = {f"{CONTAINER}/command/7": "1"}
    patches = [patch("Job", "train", one_rank_per_node | changes)]
    cluster.apply([MANIFESTS / "job.yaml"], {"images": with_test_image(SUITE_IMAGE), "patches": patches})
    (job,) = cluster.wait_for("the pod of the Job", lambda: cluster.pods[count:])
    wait_for_steps(cluster, job)
    return job


def example_under_torchrun() -> str:
    """The example's output without faults. Its wrapper would need Seamark's daemons."""
    with tempfile.TemporaryDirectory() as place:
        script = Path(place, EXAMPLE.name)
        script.write_text(EXAMPLE.read_text().replace("@seamark.Wrapper()", "@seamark.unwrapped"))
        return torchrun(script, "--cpu", EXAMPLE_STEPS, f"--checkpoint-dir={place}/checkpoints", timeout=PATIENCE)


@pytest.mark.long
def test_the_example_job_loses_a_node_and_then_the_head(cluster: Cluster, suite: dict[str, Pod]) -> None:
    job = submit(cluster, {f"{CONTAINER}/args/-": EXAMPLE_STEPS})
    for name, how in [("seamark-node-0", cluster.evict), (HEAD, cluster.delete)]:
        lost = suite[name]
        (suite[name],) = lose(cluster, how, lost)
        assert lost.exit_code == 143
        wait_for_steps(cluster, job)

    finish(cluster, job)
    check_survivors(cluster, job, *suite.values())
    assert weights_in(job.output) == weights_in(example_under_torchrun())
    assert steps_of(job) == sorted(set(steps_of(job))), "no step is repeated"


@pytest.mark.long
def test_an_unchanged_script_loses_the_head_with_a_node_and_then_its_own_pod(
    cluster: Cluster, suite: dict[str, Pod], data: Path
) -> None:
    """The drain of a host evicts several pods at once."""
    (data / "hold").touch()
    first = submit(cluster, {f"{CONTAINER}/args": ["--auto-resume", "--checkpoint-dir=/data/train", "train.py"]})
    replacements = lose(cluster, cluster.evict, suite[HEAD], suite["seamark-node-1"])
    wait_for_steps(cluster, first)
    assert steps_of(first).count(1) == 2, "each rank has begun only once"
    (second,) = lose(cluster, cluster.evict, first)
    wait_for_steps(cluster, second)
    assert min(steps_of(second)) == max(steps_of(first)) + 1, "no step is lost or repeated"

    (data / "hold").unlink()
    finish(cluster, second)
    check_survivors(cluster, second, suite["seamark-node-0"], *replacements)
    assert weights_in(second.output) == weights_in(torchrun(PLAIN_SCRIPT, timeout=PATIENCE))


KILLED_TEST = """
import pathlib, sys
from support.kubernetes_cluster import IMAGE, kubernetes

with kubernetes(pathlib.Path(sys.argv[1]), {}) as cluster:
    cluster.kubectl("run", "sleeper", f"--image={IMAGE}", "--", "sleep", "infinity")
    cluster.wait_for("a pod", lambda: any(pod.is_ready for pod in cluster.pods))
    print("running", flush=True)
    sys.stdin.read()
"""


@pytest.mark.long
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL], ids=["interrupted", "killed"])
def test_a_test_that_ends_early_leaves_nothing(home: Path, number: int) -> None:
    """SIGINT raises an exception, as a failed assertion does. After SIGKILL, no code of the test cleans up."""
    command = [sys.executable, "-c", KILLED_TEST, str(home)]
    env = os.environ | {"PYTHONPATH": str(ROOT / "tests")}
    with subprocess.Popen(command, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as test:
        assert test.stdout.readline() == "running\n"
        assert any("kubelet" in remains for remains in remains_of(test.pid))
        test.send_signal(number)
        test.communicate()
    wait_for("the end of all that the test has started", lambda: not remains_of(test.pid))
