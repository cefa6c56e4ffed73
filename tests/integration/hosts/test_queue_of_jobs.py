"""Detached jobs share three hosts through an urgent job, a lost host and an orderly reboot of the head.

``-rP`` shows when the urgent job has made its first step, and the accounts.
"""

import json
import os
import stat
import time

import pytest

from recipes.trees import differing, tree_of
from support.booting_hosts import booting_hosts, bring_up
from support.checkout import PROGRAMS
from support.spot_machines import run_under_torchrun
from support.standalone import descendants_of, wait_for

pytestmark = [pytest.mark.long, pytest.mark.chaos, pytest.mark.skipif(os.geteuid() != 0, reason="needs root")]

HEAD, *OTHERS = NAMES = ("q-01", "q-02", "q-03")
SCRIPT = (str(PROGRAMS / "unchanged/with_small_outputs.py"), "--epochs=100")
PATIENCE = 300.0


class DetachedJob:
    """A job of one rank on each of its hosts. A slow one takes its time until `hurry`."""

    def __init__(self, cluster, name, hosts, *options, is_slow=True):
        self.name = name
        self.hosts = hosts
        self.home = cluster.home / name
        self.out = self.home / "work/out"
        self._cluster = cluster
        (self.home / "work").mkdir(parents=True)
        if is_slow:
            (self.home / "slow").touch()
        command = ["seamark run --detach --auto-resume", f"--name {name} --nnodes {hosts}", *options, *SCRIPT]
        cluster.run("ssh", HEAD, f"cd {self.home}/work && umask 002 && NODE_PACE={self.home} {' '.join(command)}")

    def steps(self):
        losses = self.out / "losses-0.csv"
        return len(losses.read_text().splitlines()) if losses.exists() else 0

    def state(self):
        jobs = json.loads(self._cluster.run("ssh", HEAD, "seamark status --json"))["coordinator"]["jobs"]
        return next(job["state"] for job in jobs if job["job"] == self.name)

    def hurry(self):
        (self.home / "slow").unlink()

    def finish(self):
        wait_for(f"the weights of {self.name}", (self.out / "weights-0.pt").exists, PATIENCE)
        self._cluster.run("ssh", HEAD, f"seamark run --attach {self.name}")


def wait_until_all_hosts_train(jobs):
    before = {job: job.steps() for job in jobs}
    wait_for(
        "new steps on all hosts",
        lambda: sum(job.hosts for job in jobs if job.steps() > before[job] + 5) >= len(NAMES),
        PATIENCE,
    )


@pytest.mark.timeout(1500)
def test_each_job_ends_with_the_weights_and_files_of_torchrun(tmp_path_factory):
    home = tmp_path_factory.mktemp("q")
    with booting_hosts(home, *NAMES) as cluster:
        bring_up(cluster, *NAMES)
        jobs = [DetachedJob(cluster, f"job-{number}", hosts) for number, hosts in enumerate((2, 1, 1, 1, 2, 1))]
        wait_until_all_hosts_train(jobs)

        urgent = DetachedJob(cluster, "urgent", 2, "--priority 10", is_slow=False)
        submitted = time.monotonic()
        wait_for("the urgent job's hosts", lambda: urgent.state() != "PENDING", PATIENCE)
        print(f"the urgent job has its hosts after {time.monotonic() - submitted:.1f} s")
        wait_for("the urgent job's first step", urgent.steps, PATIENCE)
        print(f"it has made its first step after {time.monotonic() - submitted:.1f} s")
        urgent.finish()
        wait_until_all_hosts_train(jobs)
        assert [job.name for job in jobs if job.steps()] == ["job-0", "job-1"]
        report = json.loads(cluster.run("ssh", HEAD, "seamark report --json"))
        assert report["faults"] == []
        assert [(each["job"], each["cause"]) for each in report["planned"]] == [("job-0", "pause")]

        cluster.reboot(OTHERS[0])
        wait_until_all_hosts_train(jobs)

        cluster.run("ssh", HEAD, "systemctl poweroff")
        cluster.reboot(HEAD)
        wait_until_all_hosts_train(jobs)

        for job in jobs:
            job.hurry()
        for job in jobs:
            job.finish()
        print(cluster.run("ssh", HEAD, "seamark status; seamark report"))
    assert descendants_of(str(home)) == []

    for ranks in (1, 2):
        run_under_torchrun(home / f"torchrun-{ranks}", *SCRIPT, hosts=1, ranks=ranks)
    for job in (*jobs, urgent):
        wanted = tree_of(home / f"torchrun-{job.hosts}/0")
        assert "out/weights-0.pt" in wanted
        assert not differing(wanted, tree_of(job.home)), job.name
        assert stat.S_IMODE((job.out / "weights-0.pt").stat().st_mode) == 0o664
