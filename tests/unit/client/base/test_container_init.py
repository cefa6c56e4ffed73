"""A command of Seamark as process 1: signals reach it, orphans are reaped, and its exit code is the container's."""

from __future__ import annotations

import os
import signal
import subprocess
import sys

import pytest

FORK = "import os, signal, sys, time; from seamark._base.container_init import fork_below_init; fork_below_init(); "
ORPHAN = """
if os.fork() == 0:
    os.fork()
    os._exit(0)
os.wait()
while any(name.isdecimal() and int(name) > os.getpid() for name in os.listdir("/proc")):
    time.sleep(0.01)
"""


def container(code: str) -> subprocess.Popen[str]:
    user = [] if os.geteuid() == 0 else ["--map-root-user"]
    spaces = ["unshare", *user, "--pid", "--fork", "--mount-proc", "--kill-child"]
    if subprocess.run([*spaces, "true"], capture_output=True, check=False).returncode:
        pytest.skip("this host allows no pid namespaces")
    return subprocess.Popen([*spaces, sys.executable, "-c", FORK + code], stdout=subprocess.PIPE, text=True)


@pytest.mark.parametrize(
    ("code", "exit_code"),
    [("sys.exit(3)", 3), ("os.kill(os.getpid(), signal.SIGKILL)", 137), (f"exec({ORPHAN!r})", 0)],
    ids=["exits", "killed", "leaves an orphan"],
)
def test_the_exit_code_is_that_of_the_command(code: str, exit_code: int) -> None:
    with container(code) as process:
        assert process.wait(30.0) == exit_code


def test_a_signal_without_a_handler_ends_the_command() -> None:
    with container("print(os.getpid(), flush=True); time.sleep(60)") as process:
        assert process.stdout is not None
        assert int(process.stdout.readline()) > 1
        with open(f"/proc/{process.pid}/task/{process.pid}/children") as children:
            os.kill(int(children.read()), signal.SIGTERM)
        assert process.wait(30.0) == 143


def test_a_process_other_than_pid_1_does_not_fork() -> None:
    code = "from seamark._base.container_init import fork_below_init; import os; print(os.getpid(), flush=True); "
    output = subprocess.check_output([sys.executable, "-c", f"{code}fork_below_init(); print(os.getpid())"], text=True)
    before, after = output.split()
    assert after == before
