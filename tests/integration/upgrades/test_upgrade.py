"""A cluster of the last release, on two hosts, is upgraded to this checkout under a running and a queued job."""

from __future__ import annotations

import json
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest

from seamark._protocol.releases import VERSION
from seamarkd.agent.host.state_directory import JobRecord
from seamarkd.common.json_records import from_json
from support.checkout import PROGRAMS, ROOT
from support.installations import Installation
from support.loopback_hosts import TwoHosts, two_hosts
from support.reference_runs import computed_once
from support.released import released_wheel
from support.standalone import descendants_of, standalone, wait_for

pytestmark = [pytest.mark.suite, pytest.mark.timeout(800)]

LAST_RELEASE = "0.7.0"
SCRIPT = PROGRAMS / "train_slowly.py"
JOBS = ("running", "queued")
DEADLINE = 150.0


def weights_in(output: str) -> list[str]:
    return re.findall(r"weights (\[.*\])", output)


def names_both_releases(output: str) -> bool:
    return any(LAST_RELEASE in line and VERSION in line for line in output.splitlines())


@pytest.fixture
def torchruns_weights(tmp_path_factory: pytest.TempPathFactory) -> str:
    def train(directory: Path) -> str:
        torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr", "127.0.0.1"]
        command = [*torchrun, "--nproc-per-node", "2", str(SCRIPT), str(directory)]
        (weights,) = weights_in(subprocess.run(command, capture_output=True, text=True, check=True).stdout)
        return weights

    return computed_once(tmp_path_factory, "slow-training", train)


class Cluster:
    """Two hosts with one slot each. They share an installation, which begins with the last release."""

    def __init__(self, home: Path, hosts: TwoHosts) -> None:
        self.home = home
        self.hosts = (hosts.head, hosts.other)
        self.installation = Installation(home / "v", released_wheel(LAST_RELEASE))
        self.env = hosts.env | {"PATH": f"{home / 'v/bin'}:{hosts.env['PATH']}"}
        (home / "hostfile").write_text(f"{hosts.head} slots=1 node=first\n{hosts.other} slots=1 node=second\n")

    def call(self, *command: str, succeeds: bool = True) -> str:
        done = subprocess.run(command, env=self.env, capture_output=True, text=True, timeout=DEADLINE, check=False)
        assert (done.returncode == 0) == succeeds, f"{command}: {done.returncode}\n{done.stdout}{done.stderr}"
        return done.stdout + done.stderr

    def seamark(self, *arguments: str, host: int = 0, succeeds: bool = True) -> str:
        return self.call("ssh", self.hosts[host], shlex.join(["seamark", *arguments]), succeeds=succeeds)

    def up(self) -> None:
        keys = str(self.home / "keys")
        self.call(str(ROOT / "scripts/cluster-up.sh"), "--no-boot", "--keys", keys, str(self.home / "hostfile"))

    def down(self, *options: str) -> None:
        self.call(str(ROOT / "scripts/cluster-down.sh"), *options, str(self.home / "hostfile"))

    def submit(self, stack: ExitStack, name: str) -> None:
        options = ["--name", name, "--nnodes", "2", "--log-dir", str(self.home / name / "logs")]
        options += ["--auto-resume", "--checkpoint-dir", str(self.home / name / "saved")]
        command = shlex.join(["exec", "seamark", "run", *options, str(SCRIPT), str(self.home / "hurry")])
        with (self.home / f"{name}.out").open("w") as output:
            ssh = ["ssh", self.hosts[0], command]
            terminal = stack.enter_context(subprocess.Popen(ssh, env=self.env, stdout=output, stderr=output))
        stack.callback(terminal.kill)

    def jobs(self) -> dict[str, dict[str, Any]]:
        status = json.loads(self.call("ssh", self.hosts[0], "seamark status --json 2>/dev/null || true"))
        return {job["job"]: job for job in status["coordinator"]["jobs"]}

    def output(self, name: str) -> str:
        """What rank 0 of a job has printed in all its attempts."""
        return "".join(path.read_text() for path in (self.home / name / "logs").rglob("rank_0*.log"))

    def log(self, program: str, host: int = 0) -> str:
        return (self.home / "hosts" / self.hosts[host] / f"state/seamark/log/{program}.log").read_text()

    def finish(self, weights: str) -> dict[str, dict[str, Any]]:
        """Brings the new release up, and checks that both jobs make each step once. Returns their last statuses."""
        (self.home / "hurry").touch()
        self.up()
        for name in JOBS:
            self.seamark("run", "--attach", name)
            output = self.output(name)
            assert weights_in(output) == [weights]
            assert sorted(map(int, re.findall(r"made step (\d+)", output))) == list(range(400))
        jobs = self.jobs()
        self.down()
        return jobs


def check_one_planned_restart(jobs: dict[str, dict[str, Any]]) -> None:
    assert [jobs[name]["generation"] for name in JOBS] == [1, 0]
    assert [jobs[name]["process_restarts"] for name in JOBS] == [0, 0], "no failure is charged"


@contextmanager
def busy_cluster(home: Path) -> Iterator[Cluster]:
    """A cluster of the last release, on which one job trains and another one waits."""
    with two_hosts(home) as hosts, ExitStack() as stack:
        cluster = Cluster(home, hosts)
        cluster.up()
        cluster.submit(stack, "running")
        wait_for("some steps", lambda: "made step 3" in cluster.output("running"), DEADLINE)
        cluster.submit(stack, "queued")
        wait_for("the second job", lambda: "queued" in cluster.jobs(), DEADLINE)
        assert cluster.jobs()["queued"]["state"] == "PENDING"
        yield cluster


@pytest.fixture
def home(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A short path, because it will have sockets."""
    return tmp_path_factory.mktemp("u")


@pytest.mark.long
def test_jobs_survive_if_the_cluster_goes_down_before_the_installation(
    home: Path, wheel: Path, torchruns_weights: str
) -> None:
    with busy_cluster(home) as cluster:
        cluster.down("--keep-jobs")
        cluster.installation.install(wheel)
        check_one_planned_restart(cluster.finish(torchruns_weights))


def test_jobs_survive_if_the_installation_comes_first(home: Path, wheel: Path, torchruns_weights: str) -> None:
    with busy_cluster(home) as cluster:
        cluster.installation.install(wheel)
        for command in (["status"], ["run", str(SCRIPT)], ["cancel", "running"], ["down"]):
            said = cluster.seamark(*command, succeeds=False)
            assert names_both_releases(said), said
        cluster.down("--keep-jobs")
        stopped = re.findall(r"stopped: (\S+)", cluster.log("supervisord"))
        assert stopped == ["coordinator", "agent-0", "lighthouse"], "no job may be moved to the other host"
        check_one_planned_restart(cluster.finish(torchruns_weights))


@pytest.mark.long
def test_new_agents_let_the_ranks_of_the_last_release_save(home: Path, wheel: Path, torchruns_weights: str) -> None:
    with busy_cluster(home) as cluster:
        cluster.installation.install(wheel)
        for host in cluster.hosts:
            (path,) = (home / "hosts" / host).glob("state/seamark/agents/*/jobs/running.json")
            assert len(from_json(path.read_bytes(), JobRecord).job.workers) == 1
        for host in range(2):
            cluster.seamark("restart", "agent", host=host)

        def are_refused() -> bool:
            return all(names_both_releases(cluster.log("agent-0", host)) for host in range(2))

        wait_for("both agents to name the releases", are_refused, DEADLINE)
        assert not descendants_of(f"{home}/hosts/{cluster.hosts[0]}/run/seamark/agent-0/keeper-")
        cluster.down("--keep-jobs")
        cluster.finish(torchruns_weights)


def test_a_job_whose_interpreter_has_another_release_is_refused(home: Path) -> None:
    python = Installation(home / "v", released_wheel(LAST_RELEASE)).python
    with standalone(home, "--python", python, "--preload", "none", script=SCRIPT) as run:
        assert run.finish() == 1, run.text()
        assert f"{python} has Seamark {LAST_RELEASE}, but the daemons run {VERSION}" in run.text()
