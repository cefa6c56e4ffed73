"""Two hosts as Debian installs them: each knows its own name as 127.0.1.1. Docker's bridge on them leads nowhere.

Each host has a network, a host name and a file /etc/hosts of its own; ``ssh`` is a program that enters it.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import psutil
import pytest

from support.standalone import descendants_of, wait_for

pytestmark = [pytest.mark.long, pytest.mark.chaos]

SCRIPTS = Path(__file__).parents[2] / "scripts"
NAMES = ("d-01", "d-02")
NETWORKS = {"IPv4": "10.77.0.{}", "IPv6": "fd77::{}"}
HOST = """
mount --bind '{home}/{name}.hosts' /etc/hosts
mount -t sysfs sysfs /sys
hostname {name}
ip link set lo up
ip link add docker0 type bridge
ip address add 172.17.0.1/16 dev docker0
ip link set docker0 up
echo ready
exec cat
"""
SSH = """#!/usr/bin/env bash
while [[ $1 == -* ]]; do [[ $1 == -o ]] && shift; shift; done
mkdir -p '{home}'/$1 && cd '{home}'/$1 || exit 255
export HOME=$PWD XDG_RUNTIME_DIR=$PWD/run XDG_STATE_HOME=$PWD/state
exec nsenter --target "$(cat '{home}'/$1.pid)" --net --mount --uts --wd="$PWD" bash -c "$2"
"""
SCRIPT = """
import os, pathlib, torch, torch.distributed as dist
dist.init_process_group("gloo")
total = torch.ones(1)
dist.all_reduce(total)
said = f"{int(total)} {os.environ['SEAMARK_NODE']} {os.environ['MASTER_ADDR']}"
pathlib.Path(os.environ["OUT"], os.environ["RANK"]).write_text(said)
"""


class Hosts:
    """Both, joined by one cable; each ends with this process at the latest."""

    def __init__(self, home: Path, addresses: list[str], running: ExitStack) -> None:
        self.home = home
        self.env = {
            **{name: value for name, value in os.environ.items() if not name.startswith(("SEAMARK_", "GLOO_"))},
            "PATH": f"{home}:{Path(sys.executable).parent}:{os.environ['PATH']}",
            "OUT": str(home),
        }
        (home / "ssh").write_text(SSH.format(home=home))
        (home / "ssh").chmod(0o755)
        pids = [
            running.enter_context(_host(home, name, f"{address} {other}\n"))
            for name, other, address in zip(NAMES, reversed(NAMES), reversed(addresses), strict=True)
        ]
        self.run(*f"ip link add eth0 netns {pids[0]} type veth peer name eth0 netns {pids[1]}".split())
        for pid, address in zip(pids, addresses, strict=True):
            size = "64 nodad" if ":" in address else "24"
            self.run(*f"nsenter --target {pid} --net ip address add dev eth0 {address}/{size}".split())
            self.run(*f"nsenter --target {pid} --net ip link set eth0 up".split())

    def run(self, *command: str) -> None:
        done = subprocess.run(command, env=self.env, capture_output=True, text=True, timeout=90, check=False)
        assert done.returncode == 0, f"{command}: {done.returncode}\n{done.stdout}\n{done.stderr}"


@contextmanager
def _host(home: Path, name: str, others: str) -> Iterator[int]:
    """One of them; its process id."""
    own = f"127.0.0.1\tlocalhost\n127.0.1.1\t{name}.example.org {name}\n::1 localhost ip6-localhost ip6-loopback\n"
    (home / f"{name}.hosts").write_text(own + others)
    command = ["unshare", "--net", "--mount", "--uts", "sh", "-ec", HOST.format(home=home, name=name)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        if process.stdout.readline() != "ready\n":
            pytest.skip("this machine allows no hosts of its own")
        (home / f"{name}.pid").write_text(str(process.pid))
        yield process.pid


def killed(home: Path) -> bool:
    """Kills what there is of both hosts; whether there was anything."""
    found = descendants_of(str(home))
    for process in found:
        with suppress(psutil.NoSuchProcess):
            process.kill()
    return bool(found)


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
@pytest.mark.parametrize("network", NETWORKS)
def test_hosts_that_know_their_own_names_as_loopback_train_together(
    tmp_path_factory: pytest.TempPathFactory, network: str
) -> None:
    home = tmp_path_factory.mktemp("n")
    addresses = [NETWORKS[network].format(number) for number in (11, 12)]
    (home / "script.py").write_text(SCRIPT)
    (home / "hostfile").write_text("".join(f"{name} slots=1\n" for name in NAMES))
    ports = {"LIGHTHOUSE_ADDRESS": 29710, "LIGHTHOUSE_EVENTS": 29711, "COORDINATOR_ADDRESS": 29712}
    suite = " ".join(f"SEAMARK_{name}=tcp://{NAMES[0]}:{port}" for name, port in ports.items())
    job = f"seamark run --nnodes 2 --preload numpy,torch,torch.distributed {home}/script.py"
    with ExitStack() as running:
        hosts = Hosts(home, addresses, running)
        try:
            hosts.run(str(SCRIPTS / "cluster-up.sh"), "--no-boot", "--insecure", str(home / "hostfile"))
            hosts.run("ssh", NAMES[1], f"env SEAMARK_SECURITY_INSECURE=true {suite} {job}")
            said = [(home / str(rank)).read_text().split() for rank in range(2)]
            assert [(total, node) for total, node, _ in said] == [("2", NAMES[0]), ("2", NAMES[1])]
            assert {master for _, _, master in said} <= set(addresses)
            hosts.run(str(SCRIPTS / "cluster-down.sh"), str(home / "hostfile"))
        except BaseException:
            wait_for("nothing to be left", lambda: not killed(home), 20.0)
            raise
    wait_for("processes of both hosts to end", lambda: not descendants_of(str(home)), 20.0)
