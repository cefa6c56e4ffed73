"""A monitored job without keys, on one host whose address is not a loopback address."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.inprocess

IN_OWN_NETWORK = ["unshare", "--map-root-user", "--net"]
WITH_ADDRESS = ["sh", "-c", 'ip link set lo up && ip address add 10.78.0.1/32 dev lo && exec "$@"', "sh"]
TRAIN = """
from seamark.autorestart import fork_and_monitor
fork_and_monitor(restart_delay=0.1)
import os, pathlib, signal
import psutil, torch.distributed as dist, seamark

@seamark.Wrapper()
def train(call: seamark.CallWrapper):
    dist.init_process_group("gloo")
    dist.barrier()
    if call.iteration == 0 and call.state.rank == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    dist.barrier()
    listeners = [found.laddr for found in psutil.net_connections("tcp") if found.status == "LISTEN"]
    hosts = {host for host, port in listeners if 29502 <= port <= 29504}
    pathlib.Path(f"done-{call.state.rank}").write_text(" ".join(hosts))
    dist.barrier()

train()
"""


def test_it_survives_a_kill_and_listens_only_on_loopback(tmp_path: Path) -> None:
    if not shutil.which("ip") or subprocess.run([*IN_OWN_NETWORK, "true"], check=False).returncode:
        pytest.skip("needs ip and network namespaces")
    (tmp_path / "train.py").write_text(TRAIN)
    env = {name: value for name, value in os.environ.items() if not name.startswith("SEAMARK_")}
    env |= {"XDG_RUNTIME_DIR": str(tmp_path), "GLOO_SOCKET_IFNAME": "lo"}
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2", "--max-restarts=0"]
    command = [*IN_OWN_NETWORK, *WITH_ADDRESS, *torchrun, "--master-addr=10.78.0.1", "--master-port=29500", "train.py"]
    done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=150, check=False)
    assert done.returncode == 0, done.stderr
    assert [path.read_text() for path in tmp_path.glob("done-*")] == ["127.0.0.1"] * 2
