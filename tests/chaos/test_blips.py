"""Two hosts in network namespaces train with ``--auto-resume``, and their link fails for a while."""

from __future__ import annotations

import contextlib
import os
import re
import secrets
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.network import Network
from support.machines import Machines, can_have_machines
from support.proofs import size
from support.requirements import require
from support.spot_machines import SCRIPT, Machine, result_in, saved_steps
from support.standalone import torchrun

pytestmark = [pytest.mark.chaos, pytest.mark.timeout(size(600, 1_800))]

BLIPS = (1, 5, 20)
"""The seconds for which the link is down."""
BUSY_PROCESSES = 30
BUSY_SECONDS = 300
SILENT, BACK = "is silent for", "is back; the job continues"


class TwoHosts(contextlib.ExitStack):
    """Starts a job on two hosts, with the default settings except for those in ``env``."""

    def __init__(self, home: Path) -> None:
        super().__init__()
        self.network = self.enter_context(Network(2))
        self.checkpoints = str(home / "checkpoints")
        self.commands: list[Machine] = []
        self.env = {"SEAMARK_HOST_TIMEOUT": "", "GLOO_SOCKET_IFNAME": "tun0"}
        self._home, self._secret = home, secrets.token_hex(32)

    def same_command(self) -> Machine:
        self.commands = [self.start(rank, host.prefix) for rank, host in enumerate(self.network.hosts)]
        return self.commands[0]

    def start(self, rank: int, prefix: tuple[str, ...]) -> Machine:
        env = {"PET_NNODES": "2", "PET_NODE_RANK": str(rank), "PET_MASTER_ADDR": self.network.hosts[0].address}
        return self._run(prefix, env | {"SEAMARK_SECRET": self._secret})

    def standing_cluster(self) -> Machine:
        machines = Machines(self._home, self.network)
        self.enter_context(machines.powered())
        env = {name: value for name, value in machines.head.environment.items() if name.startswith("SEAMARK_")}
        self.commands = [self._run(machines.head.host.prefix, env | {"PET_NNODES": "2"})]
        return self.commands[0]

    def cut(self) -> None:
        """Takes the link down, and waits until the first command has noticed that."""
        before = len((first := self.commands[0]).text)
        self.network.cut(self.network.hosts[1])
        first.wait(lambda: SILENT in first.text[before:])

    def blip(self, seconds: float) -> None:
        self.network.cut(self.network.hosts[1])
        time.sleep(seconds)
        self.network.mend()
        self.commands[0].train(10)

    def finish(self) -> str:
        for command in self.commands:
            (command.home / "hold").unlink()
        assert {command.job.wait(300) for command in self.commands} == {0}, self.commands[0].text
        return result_in(self.commands[0].text)

    def _run(self, prefix: tuple[str, ...], env: dict[str, str]) -> Machine:
        return self.enter_context(Machine(self.checkpoints, ranks=1, every="", pod=env | self.env, prefix=prefix))


@pytest.fixture
def two_hosts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[TwoHosts]:
    require(not (why := can_have_machines()), why)
    monkeypatch.setenv("EPOCHS", str(size(12, 80)))
    with TwoHosts(tmp_path) as made:
        yield made


@contextlib.contextmanager
def busy_processes(count: int) -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        for _ in range(count):
            process = stack.enter_context(subprocess.Popen([sys.executable, "-c", "while True: pass"]))
            stack.callback(process.kill)
        yield


@pytest.mark.long
@pytest.mark.alone
@pytest.mark.parametrize("start", [TwoHosts.same_command, TwoHosts.standing_cluster])
def test_blips_and_busy_processes_cost_no_restart(two_hosts: TwoHosts, start) -> None:
    first = start(two_hosts)
    first.train(10)
    for seconds in BLIPS:
        two_hosts.blip(seconds)
    with busy_processes(BUSY_PROCESSES):
        time.sleep(BUSY_SECONDS)
    first.train(10)
    assert two_hosts.finish() == result_in(torchrun(SCRIPT))
    assert "no restart)" in first.text
    assert first.text.count(SILENT) == first.text.count(BACK) >= 2


def test_after_a_blip_a_kill_and_the_loss_of_the_same_host_are_handled(two_hosts: TwoHosts) -> None:
    two_hosts.env["SEAMARK_HOST_TIMEOUT"] = "10"
    master = two_hosts.same_command()
    other = two_hosts.commands[1]
    master.train(10)
    two_hosts.blip(3)

    os.kill(int(re.findall(r"STEP \d+ of (\d+)", other.text)[-1]), signal.SIGKILL)
    master.wait(lambda: "rank 1 killed by SIGKILL" in master.text and "resumed from step" in master.text)
    two_hosts.blip(3)

    assert "node node-1 is lost" not in master.text
    two_hosts.cut()
    master.wait(lambda: "node node-1 is lost" in master.text)
    two_hosts.network.mend()
    master.train(10)
    assert two_hosts.finish() == result_in(torchrun(SCRIPT))
    assert " s, 2 restarts" in master.text


@pytest.mark.long
def test_a_replacement_and_a_stop_end_a_wait_that_has_no_limit(two_hosts: TwoHosts) -> None:
    two_hosts.env["SEAMARK_HOST_TIMEOUT"] = "none"
    master = two_hosts.same_command()
    master.train(10)

    two_hosts.cut()
    two_hosts.network.destroy(two_hosts.network.hosts[1])
    two_hosts.commands[1].close()
    replacement = two_hosts.start(1, two_hosts.network.create("10.99.0.3").prefix)
    assert replacement.wait(replacement.steps)[0] > 1
    assert "node node-1 has rebooted or was replaced" in " ".join(master.seamark("why").split())
    master.train(10)

    two_hosts.cut()
    assert BACK not in master.text
    master.job.terminate()
    # The ranks would have 30 s to end, and the silent host 10 s more.
    assert master.job.wait(20) == 143
    assert saved_steps(two_hosts.checkpoints)
