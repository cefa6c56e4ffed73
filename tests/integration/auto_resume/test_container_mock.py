"""The mock of a container shows its limit to Seamark, counts memfds, and kills above the limit."""

import signal
import subprocess
import sys

from support.container import Container, can_mock_containers
from support.requirements import require

SCRIPT = """
import os, sys
from pathlib import Path
from seamark._base.free_memory import free_bytes
from seamark._base.oom_kills import own_counter
from seamark._base.system_calls import memfd_create

assert own_counter(Path("/proc/self/cgroup").read_text())
print("ready", flush=True)
input()
print(free_bytes() >> 20, flush=True)
for line in sys.stdin:
    os.posix_fallocate(memfd_create("any"), 0, int(line) << 20)
"""


def test_a_process_sees_the_limit_and_is_killed_when_its_memfds_exceed_it():
    require(can_mock_containers(), "a mount namespace needs root")
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with Container() as container:
        command = [*container.prefix, sys.executable, "-c", SCRIPT]
        with subprocess.Popen(command, **pipes) as process:
            assert process.stdout.readline() == "ready\n"
            container.limit_to(50 << 20)
            print(file=process.stdin, flush=True)
            assert 45 <= int(process.stdout.readline()) <= 50
            print(30, 30, sep="\n", file=process.stdin, flush=True)
            assert process.wait(30) == -signal.SIGKILL
        events = subprocess.check_output([*container.prefix, "cat", "/sys/fs/cgroup/memory.events"], text=True)
        assert "oom_kill 1\n" in events
        assert container.kills == 1
