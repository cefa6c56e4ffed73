"""Hosts find their suite again after a reboot, by what ``cluster-up.sh`` has installed, and follow a new head."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator

import pytest

from support.booting_hosts import BootingHosts, booting_hosts, bring_up
from support.checkout import ROOT
from support.standalone import descendants_of, wait_for

pytestmark = [pytest.mark.chaos, pytest.mark.skipif(os.geteuid() != 0, reason="needs root")]

SCRIPTS = ROOT / "scripts"
NAMES = ("r-01", "r-02", "r-03")
SCRIPT = """
import os, pathlib, signal, sys, time
here = pathlib.Path(__file__).parent

def save(*_):
    (here / f"saved-{os.environ['SEAMARK_NODE']}").touch()
    sys.exit(143)

signal.signal(signal.SIGTERM, save)
(here / f"began-{os.environ['SEAMARK_NODE']}").write_text(os.environ["SEAMARK_INCARNATION"])
while not (here / "finish").exists():
    time.sleep(0.01)
(here / f"ended-{os.environ['SEAMARK_NODE']}").write_text(os.environ["SEAMARK_INCARNATION"])
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BootingHosts]:
    """Three hosts after ``cluster-up.sh``, the first one is the head."""
    home = tmp_path_factory.mktemp("r")
    with booting_hosts(home, *NAMES) as made:
        assert "3 of 3 hosts are up" in bring_up(made, *NAMES)
        yield made
    assert descendants_of(str(home)) == []


def whole(cluster: BootingHosts, *names: str) -> bool:
    """Whether systemd has started Seamark on these hosts, and each of them sees all nodes."""
    return all(seen_from(cluster, name) == set(NAMES) for name in names)


def seen_from(cluster: BootingHosts, name: str) -> set[str]:
    """The nodes in the ``seamark status`` of a host; none if anything is wrong."""
    done = cluster.call("ssh", name, "systemctl is-active --quiet seamark.service && seamark status --json")
    return set() if done.returncode else {node["node"] for node in json.loads(done.stdout)["coordinator"]["nodes"]}


class Job:
    """A job on all hosts, without a command that follows it."""

    def __init__(self, cluster: BootingHosts, name: str) -> None:
        self.home = cluster.home / name
        self.home.mkdir()
        (self.home / "script.py").write_text(SCRIPT)
        job = f"seamark run --name {name} --preload none --restart-policy any-failed --nnodes 3 {self.home}/script.py"
        # Killed, the command does not end its job.
        cluster.run("ssh", NAMES[0], f"setsid {job} >/dev/null 2>&1 </dev/null & echo $! >follower")
        self.began = self.written("began")
        cluster.run("ssh", NAMES[0], "kill -KILL $(cat follower)")

    def written(self, what: str) -> set[str]:
        """What the workers of all hosts have written."""
        files = [self.home / f"{what}-{name}" for name in NAMES]
        wait_for(f"the workers to write {what}", lambda: all(path.exists() and path.read_text() for path in files))
        return {path.read_text() for path in files}

    def finish(self) -> None:
        (self.home / "finish").touch()


@pytest.mark.long
def test_each_host_comes_back_by_itself(cluster: BootingHosts) -> None:
    for rebooted in (*((name,) for name in NAMES), NAMES):
        cluster.reboot(*rebooted)
        wait_for(f"the suite after a reboot of {rebooted}", lambda rebooted=rebooted: whole(cluster, *rebooted))
    Job(cluster, "job").finish()
    cluster.run("ssh", NAMES[0], "seamark run --attach job")
    assert "job" in cluster.run("ssh", NAMES[-1], "seamark why job")


def test_a_shutdown_lets_ranks_save_and_their_job_goes_on_after_the_boot(cluster: BootingHosts) -> None:
    job = Job(cluster, "saved")
    for name in reversed(NAMES):
        cluster.run("ssh", name, "systemctl poweroff")
        assert (job.home / f"saved-{name}").exists()
    cluster.reboot(*NAMES)
    wait_for("new workers", lambda: not job.written("began") & job.began)
    job.finish()
    cluster.run("ssh", NAMES[0], "seamark run --attach saved")


@pytest.mark.long
def test_running_hosts_follow_a_new_head_and_their_workers_live_on(cluster: BootingHosts) -> None:
    job = Job(cluster, "followed")
    assert "3 of 3 hosts are up" in bring_up(cluster, *reversed(NAMES))
    wait_for("the suite with its new head", lambda: whole(cluster, *NAMES))
    for name in NAMES:
        assert 'address = "tcp://r-03:29712"' in cluster.run("ssh", name, "cat .config/seamark/hosts/$HOSTNAME.toml")
    job.finish()
    assert job.written("ended") == job.began


def test_no_settings_are_left_on_hosts_that_are_taken_down(cluster: BootingHosts) -> None:
    cluster.run(str(SCRIPTS / "cluster-down.sh"), str(cluster.home / "hostfile"))
    left = [path for name in NAMES for path in (cluster.home / name).rglob("*.toml")]
    left += [path for name in NAMES for path in (cluster.home / name / "etc/systemd/system").iterdir()]
    assert left == []
