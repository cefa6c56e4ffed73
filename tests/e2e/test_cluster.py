"""On a cluster with keys, a job survives the loss of a host, a preemption, and kills of the head's daemons."""

import http.client
from contextlib import closing, contextmanager

import pytest

from support.mortal_hosts import MortalHosts
from support.standalone import wait_for
from support.suite import free_ports, suite
from support.unchanged_scripts import CUSTOM_LOOP, WITH_FAULTS, check_same_training, record_report

pytestmark = pytest.mark.timeout(400)

PAGE, METRICS = "SEAMARK_WEB_ADDRESS", "SEAMARK_COORDINATOR_METRICS"


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    *_, page, metrics = free_ports(5)  # The daemons take the first three.
    env = {PAGE: f"127.0.0.1:{page}", METRICS: f"127.0.0.1:{metrics}"}
    # The port of a killed agent refuses connections, so its host counts as alive during the grace period.
    env |= {"SEAMARK_SUITE_ROLES": "lighthouse,coordinator,web", "SEAMARK_LIGHTHOUSE_AGENT_GRACE": "10"}
    home = tmp_path_factory.mktemp("h")
    with suite(home, agents=1, slots=1, keys=True, env=env) as head, closing(MortalHosts(head)) as made:
        for name in "abc":
            head.command("keys", "add", name)
        yield made


@contextmanager
def paused_job(hosts, home, name):
    """A job on two of three hosts. Its rank 1 waits after eight steps, and after the block it has to succeed."""
    hosts.boot(*"abc")
    script = {"script": WITH_FAULTS, "arguments": tuple(map(str, (home / "out", "pause:8", *CUSTOM_LOOP)))}
    options = ("--nnodes", "2", "--auto-resume", "--checkpoint-dir", str(home / "saved"))
    with closing(hosts.head.run(home, *options, name=name, **script)) as run:
        wait_for("the pause", lambda: run.check_alive() or (run.out / "fault_0").exists())
        yield run
        assert run.finish(240) == 0, run.text() + run.logs()
        record_report(run)


def fetch(address, path):
    with closing(http.client.HTTPConnection(address, timeout=30)) as connection:
        connection.request("GET", path)
        return connection.getresponse().read().decode()


def test_a_lost_host_is_replaced_and_status_page_and_metrics_show_the_job(hosts, tmp_path, plain):
    with paused_job(hosts, tmp_path, "survivor") as run:
        assert "survivor" in hosts.head.command("status")
        assert "survivor" in hosts.head.command("status", "survivor")
        assert "the jobs are: survivor" in hosts.head.command("status", "another", code=64)
        assert '"survivor"' in fetch(hosts.head.env[METRICS], "/metrics")
        hosts.destroy(run.pid(1))
    (repeated,) = check_same_training(run.out, plain)
    assert repeated < 8
    assert "is gone" in fetch(hosts.head.env[PAGE], "/jobs/survivor")


def test_restarted_daemons_and_a_preemption_notice_cost_no_step(hosts, tmp_path, plain):
    with paused_job(hosts, tmp_path, "preempted") as run:
        hosts.head.kill("lighthouse", "coordinator")
        hosts.head.wait_healthy()
        hosts.notice(hosts.of(run.pid(1))).write_text("reclaimed")
    assert check_same_training(run.out, plain) == [0]
