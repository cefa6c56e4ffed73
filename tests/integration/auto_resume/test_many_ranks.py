"""A job of many ranks, whose shells allow few descriptors, survives each kind of failure."""

import contextlib
import os
import re
import signal
import subprocess
import sys

import pytest

from support.buckets import free_ports
from support.checkout import PROGRAMS
from support.spot_machines import Machine, job_of_two_hosts, result_in

SCRIPT = PROGRAMS / "own_loops/many_ranks.py"
HOSTS = 8
PER_HOST = 8
FEW_DESCRIPTORS = "prlimit", "--nofile=256:"
PATIENCE = 600


def start(stack, location, job, host):
    pod = job | {"PET_NNODES": str(HOSTS), "PET_NODE_RANK": str(host)}
    options = {"script": (SCRIPT,), "ranks": PER_HOST, "every": None, "pod": pod, "prefix": FEW_DESCRIPTORS}
    return stack.enter_context(Machine(location, **options))


def train_after(master, restarts):
    """Waits for three steps after so many restarts, and returns the pid of rank 0."""

    def pid():
        pids = re.findall(r"STEP \d+ of pid (\d+)", master.text)
        return len(set(pids)) > restarts and pids.count(pids[-1]) >= 3 and int(pids[-1])

    return master.wait(pid, PATIENCE)


@pytest.mark.long
@pytest.mark.timeout(4 * PATIENCE)
def test_a_kill_a_replaced_host_and_sigterm_change_no_weight(tmp_path, monkeypatch):
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    reference = [sys.executable, SCRIPT, str(HOSTS * PER_HOST), str(free_ports(1)[0])]
    plain = result_in(subprocess.run(reference, capture_output=True, text=True, check=True).stdout)
    location, job = str(tmp_path), job_of_two_hosts()
    with contextlib.ExitStack() as stack:
        machines = [start(stack, location, job, host) for host in range(HOSTS)]
        master = machines[0]
        os.kill(train_after(master, 0), signal.SIGKILL)
        train_after(master, 1)
        machines[1].close()
        machines[1] = start(stack, location, job, 1)
        train_after(master, 2)
        assert all(map(int, re.findall(r"resumed from step (\d+)", master.text))), master.text
        for machine in machines:
            machine.job.terminate()
        assert [machine.job.wait(PATIENCE) for machine in machines] == [143] * HOSTS, master.text
        reached = master.steps()[-1]
    with contextlib.ExitStack() as stack:
        job = job_of_two_hosts()
        machines = [start(stack, location, job, host) for host in range(HOSTS)]
        for machine in machines:
            (machine.home / "hold").unlink()
        assert [machine.job.wait(PATIENCE) for machine in machines] == [0] * HOSTS, machines[0].text
        print("descriptors of rank 0:", re.findall(r"with (\d+ of \d+)", machines[0].text)[-1])
        assert machines[0].steps()[0] == reached + 1
        assert result_in(machines[0].text) == plain
