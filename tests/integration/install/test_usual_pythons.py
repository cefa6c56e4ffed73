"""Pythons that lack system calls, as conda-forge's do, and kernels that lack or forbid them."""

from __future__ import annotations

import errno
import os
import subprocess
import sys
from pathlib import Path

import pytest

from support.standalone import PACE, standalone
from support.suite import Suite, suite

pytestmark = pytest.mark.integration

LIKE_CONDA_FORGE = """
import fcntl, os, re, signal
for module in (fcntl, os, signal):
    for name in dir(module):
        if re.search("pidfd|PIDFD|memfd|^MFD_|_SEAL|^RWF_|copy_file_range", name):
            delattr(module, name)

def posix_spawn(*arguments, usual=os.posix_spawn, setsid=False, **more):
    if setsid:
        raise NotImplementedError("posix_spawn: setsid unavailable on this platform")
    return usual(*arguments, **more)

os.posix_spawn = posix_spawn
"""
WITHOUT_CALL = """
import ctypes, os, struct, sys
call, error = map(int, sys.argv[1:3])
# A seccomp filter: load the number of the call, compare it, and return the error or allow the call.
steps = [(0x20, 0, 0, 0), (0x15, 0, 1, call), (0x06, 0, 0, 0x50000 | error), (0x06, 0, 0, 0x7FFF0000)]
code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in steps))
libc = ctypes.CDLL(None)
assert libc.prctl(38, 1, 0, 0, 0) == 0  # PR_SET_NO_NEW_PRIVS
assert libc.prctl(22, 2, struct.pack("HP", len(steps), ctypes.addressof(code)), 0, 0) == 0  # PR_SET_SECCOMP
os.execv(sys.argv[3], sys.argv[3:])
"""
CALLS = {"pidfd_send_signal": 424, "pidfd_open": 434}


@pytest.fixture
def like_conda_forge(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each Python that the test starts lacks the calls: that of the daemons, and that of the job."""
    (tmp_path / "site").mkdir()
    (tmp_path / "site" / "sitecustomize.py").write_text(LIKE_CONDA_FORGE)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "site"))
    subprocess.run([sys.executable, "-c", "import os; assert not hasattr(os, 'pidfd_open')"], check=True)


def without(call: str, error: int) -> tuple[str, ...]:
    """What a command has to be run by, so that the kernel answers this call with this error."""
    return sys.executable, "-c", WITHOUT_CALL, str(CALLS[call]), str(error)


@pytest.mark.long
@pytest.mark.usefixtures("like_conda_forge")
def test_a_job_survives_a_kill_on_a_python_without_the_calls(tmp_path: Path) -> None:
    with standalone(tmp_path / "job", "--nproc-per-node", "2", arguments=PACE) as run:
        run.wait_step(1, 20, iteration=0)
        survivor = run.pid(0)
        run.kill(1)
        assert run.finish() == 0, run.text() + run.logs()
        assert run.pid(0) == survivor
        assert len(run.incidents()) == len(run.digests()) == 1


@pytest.mark.usefixtures("like_conda_forge")
def test_a_worker_that_can_not_be_forked_starts_on_such_a_python(tmp_path: Path) -> None:
    (tmp_path / "site" / "threaded.py").write_text("import threading\nthreading.Timer(600, print).start()\n")
    script = tmp_path / "leads.py"
    script.write_text("import os\nassert os.getsid(0) == os.getpid()\n")
    with standalone(tmp_path / "job", "--preload", "threaded", script=script) as run:
        assert run.finish() == 0, run.text() + run.logs()
        assert "started by exec" in run.logs()


@pytest.mark.usefixtures("like_conda_forge")
def test_the_commands_of_a_suite_work_on_a_python_without_the_calls(tmp_path: Path) -> None:
    with suite(tmp_path / "suite", agents=1, private=True) as made:
        assert "health check" in made.command("doctor")


@pytest.mark.parametrize(("call", "error"), [("pidfd_open", errno.ENOSYS), ("pidfd_send_signal", errno.EPERM)])
def test_a_call_that_the_kernel_refuses_is_named_in_one_sentence(tmp_path: Path, call: str, error: int) -> None:
    problem = f"the system call {call} fails on this host ({os.strerror(error)}"
    with standalone(tmp_path / "job", prefix=without(call, error)) as run:
        assert run.finish(30.0) == 78
        (line,) = run.text().splitlines()
    assert line.startswith(f"seamark: {problem}")
    assert "use Linux 5.4 or newer" in line

    host = Suite(tmp_path / "suite", prefix=without(call, error))
    assert f"problem {problem}" in host.command("doctor", code=1)
    try:
        assert problem in host.command("up", code=78)
        # A head starts no workers, so it needs none of the calls.
        host.command("up", "--roles", "lighthouse,coordinator")
    finally:
        host.command("down")


def test_a_monitor_names_the_call_too() -> None:
    script = "from seamark.autorestart import fork_and_monitor; fork_and_monitor()"
    command = [*without("pidfd_open", errno.ENOSYS), sys.executable, "-c", script]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert "MonitorError: the system call pidfd_open fails on this host" in done.stderr
