"""Three pods in network namespaces share only a bucket. Each runs the same command, with Kubeflow's variables."""

import contextlib
import itertools
import os
import re
import secrets
import signal
import threading

import pytest

from harness.network import Network
from support.buckets import Proxy, seaweedfs
from support.machines import can_have_machines
from support.requirements import require
from support.slurm import AS_HOST
from support.spot_machines import SCRIPT, Machine, result_in, saved_steps
from support.standalone import torchrun

BUCKET = "s3://bucket/run"
pytestmark = pytest.mark.timeout(900)


class Scheduler(contextlib.ExitStack):
    """Starts each pod with a new address, and points the name ``master`` to the newest pod of rank 0."""

    def __init__(self, home):
        super().__init__()
        self.network, port = self.enter_context(Network(1)), self.enter_context(seaweedfs())
        storage = self.network.hosts[0]
        self.proxy = self.enter_context(storage.call(lambda: Proxy(port, storage.address)))
        threading.Thread(target=self.proxy.serve_forever, daemon=True).start()
        self.callback(self.proxy.shutdown)
        self.names, self.numbers, self.pods, self.every = home / "hosts", itertools.count(2), {}, "never"
        self.names.write_text("127.0.0.1 localhost\n")
        self.env = {"PET_NNODES": "3", "PET_MASTER_ADDR": "master", "PET_MASTER_PORT": "29500", "OMP_NUM_THREADS": "1"}
        self.env |= dict.fromkeys(["NO_PROXY", "no_proxy"], storage.address) | {"SEAMARK_SECRET": secrets.token_hex(32)}
        self.env["AWS_ENDPOINT_URL"] = f"http://{storage.address}:{self.proxy.server_port}"

    def start(self, *ranks):
        for rank in ranks:
            host = self.network.create(f"10.99.0.{(number := next(self.numbers))}")
            prefix = [*host.prefix, "unshare", "--uts", "--mount", "sh", "-c", AS_HOST, "-", f"pod{number}", self.names]
            env = self.env | {"PET_NODE_RANK": str(rank)}
            pod = self.pods[rank] = self.enter_context(
                Machine(BUCKET, "--verbose", ranks=1, every=self.every, pod=env, prefix=prefix)
            )
            pod.host = host
            if rank == 0:
                pod.wait(lambda pod=pod: "logs in" in pod.text)
                self.names.write_text(f"127.0.0.1 localhost\n{host.address} master\n")
        return self.pods[ranks[0]]

    def lose(self, rank):
        self.network.destroy(self.pods[rank].host)
        self.pods[rank].close()

    def finish(self):
        for pod in self.pods.values():
            (pod.home / "hold").unlink()
        assert {pod.job.wait(180) for pod in self.pods.values()} == {0}
        (result,) = {result_in(pod.text) for pod in self.pods.values()}
        return result


@pytest.fixture
def scheduler(tmp_path, monkeypatch):
    require(not (why := can_have_machines()), why)
    monkeypatch.setenv("EPOCHS", "12")
    with Scheduler(tmp_path) as made:
        yield made


def check_resumed(pod):
    assert pod.wait(pod.steps)[0] > 1, pod.text
    pod.train(10)


def test_pods_are_replaced_and_the_result_is_that_of_torchrun(scheduler):
    """There are no periodic checkpoints, so each resume needs the snapshots of the hosts that are left."""
    pods, early = scheduler.pods, scheduler.start(2)
    early.wait(lambda: "the name master does not resolve" in early.text)
    master = scheduler.start(0)
    master.wait(lambda: "2 of 3 ready, missing node-1" in master.text)
    scheduler.start(1).train(15)

    os.kill(int(re.findall(r"STEP \d+ of (\d+)", pods[1].text)[-1]), signal.SIGKILL)
    master.train(10)

    scheduler.lose(1)
    check_resumed(scheduler.start(1))

    scheduler.lose(0)
    check_resumed(master := scheduler.start(0))

    before = len(master.text)
    scheduler.network.cut(pods[2].host, [pods[0].host, pods[1].host])
    master.wait(lambda: "missing node-2" in master.text[before:])
    scheduler.network.mend()
    pods[2].train(10)

    pods[2].preempt()
    check_resumed(scheduler.start(2))

    for pod in pods.values():
        pod.job.terminate()
    assert [pod.job.wait(90) for pod in pods.values()] == [143] * 3
    last = master.steps()[-1]
    for rank in range(3):
        scheduler.lose(rank)
    master = scheduler.start(0, 1, 2)
    assert scheduler.finish() == result_in(torchrun(SCRIPT, ranks=3))
    assert master.steps()[0] == last + 1


@contextlib.contextmanager
def stalled_states(proxy):
    """No upload of a state ends within the block. Yields the list of those that have begun."""
    begun, is_over = [], threading.Event()

    def stall(method, path):
        if method == "PUT" and re.search(r"/chunks/(step|snapshot)_", path):
            begun.append(path)
            is_over.wait()

    proxy.fault = stall
    try:
        yield begun
    finally:
        is_over.set()


@pytest.mark.long
@pytest.mark.parametrize("hosts", [2, 3])
def test_a_pod_with_a_notice_hands_its_state_over_and_nobody_waits_for_storage(scheduler, hosts):
    """The replacement starts at once, as in Kubernetes, and the old pod has more time than the test."""
    scheduler.every = "3600"
    scheduler.env |= {"PET_NNODES": str(hosts), "SEAMARK_SAVE_TIMEOUT": "3600"}
    master = scheduler.start(*range(hosts))
    old = scheduler.pods[1]
    with stalled_states(scheduler.proxy) as uploads:
        master.train(15)
        old.job.terminate()
        new = scheduler.start(1)
        first = new.wait(new.steps)[0]
        assert old.job.wait(90) == 143, old.text
        assert first == old.steps()[-1] + 1
        assert uploads
    master.wait(lambda: any(saved.step >= first for saved in saved_steps(BUCKET)))
    assert scheduler.finish() == result_in(torchrun(SCRIPT, ranks=hosts))


@pytest.mark.long
def test_a_state_that_was_handed_over_is_saved_before_the_other_pod_is_lost_too(scheduler):
    scheduler.env["PET_NNODES"] = "2"
    master = scheduler.start(0, 1)
    old = scheduler.pods[1]
    with stalled_states(scheduler.proxy):
        master.train(15)
        old.job.terminate()
        master.wait(lambda: "missing node-1" in master.text.rpartition("STEP")[2])
        last = old.steps()[-1]
        scheduler.lose(1)
    master.wait(lambda: saved_steps(BUCKET))
    scheduler.lose(0)
    master = scheduler.start(0, 1)
    assert scheduler.finish() == result_in(torchrun(SCRIPT))
    assert master.steps()[0] == last + 1


@pytest.mark.long
@pytest.mark.parametrize("lost", [1, 0])
def test_a_lost_pod_is_replaced_from_memory_while_the_other_one_still_saves(scheduler, lost):
    scheduler.every = "3600"
    scheduler.env["PET_NNODES"] = "2"
    master = scheduler.start(0, 1)
    with stalled_states(scheduler.proxy) as uploads:
        master.train(15)
        scheduler.lose(lost)
        survivor = scheduler.pods[1 - lost]
        survivor.wait(lambda: uploads and (not lost or "missing node-1" in master.text.rpartition("STEP")[2]))
        new = scheduler.start(lost)
        check_resumed(new)
    survivor.wait(lambda: any(saved.step >= new.steps()[0] for saved in saved_steps(BUCKET)))
    assert scheduler.finish() == result_in(torchrun(SCRIPT))


@pytest.mark.long
@pytest.mark.parametrize("lost", [1, 0])
def test_a_pod_that_waits_for_a_lost_one_saves_before_it_is_lost_too(scheduler, lost):
    scheduler.env["PET_NNODES"] = "2"
    scheduler.start(0, 1).train(20)
    scheduler.lose(lost)
    (saved,) = scheduler.pods[1 - lost].wait(lambda: saved_steps(BUCKET))
    scheduler.lose(1 - lost)
    master = scheduler.start(0, 1)
    assert scheduler.finish() == result_in(torchrun(SCRIPT))
    assert master.steps()[0] == saved.step + 1


@pytest.mark.long
def test_a_job_that_has_saved_in_a_wait_goes_on_with_the_same_pod_or_a_new_one(scheduler):
    scheduler.env |= {"PET_NNODES": "2", "SEAMARK_HOST_TIMEOUT": "none"}
    pods, master = scheduler.pods, scheduler.start(0, 1)
    master.train(15)
    scheduler.network.cut(pods[1].host, [master.host])
    first = master.wait(lambda: saved_steps(BUCKET))[-1].step
    scheduler.network.mend()
    master.train(15)
    assert "restarted" not in master.text
    scheduler.lose(1)
    master.wait(lambda: saved_steps(BUCKET)[-1].step > first)
    check_resumed(scheduler.start(1))
    assert scheduler.finish() == result_in(torchrun(SCRIPT))


@pytest.mark.long
def test_pods_that_the_scheduler_has_given_up_publish_nothing_after_their_successors_start(scheduler):
    scheduler.every, scheduler.env["PET_NNODES"] = "1", "2"
    scheduler.start(0, 1).wait(lambda: saved_steps(BUCKET))
    old = list(scheduler.pods.values())
    new = scheduler.start(0, 1)
    assert new.wait(new.steps)[0] > 1
    since = len(scheduler.proxy.clients)
    assert [pod.job.wait(120) for pod in old] == [3, 3]
    new.train(15)
    requests = scheduler.proxy.clients[since:]
    writers = {who for who, method, path in requests if method == "PUT" and re.search(r"/(step|snapshot)_.*json", path)}
    assert writers == {pod.host.address for pod in scheduler.pods.values()}
    assert scheduler.finish() == result_in(torchrun(SCRIPT))
