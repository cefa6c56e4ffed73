"""SIGTERM to every process of a job, as systemd sends it when a machine shuts down."""

import contextlib
import re
import subprocess
import sys

import psutil
import pytest

from support.checkout import PROGRAMS
from support.proofs import size
from support.standalone import standalone, torchrun, wait_for

pytestmark = [pytest.mark.integration, pytest.mark.proof]

SCRIPT = PROGRAMS / "unchanged" / "with_loader_workers.py"
START_METHODS = size(["forkserver"], ["fork", "forkserver", "spawn"])


def weights_in(text):
    return re.findall(r"weights (\w{64})", text)


@pytest.fixture(scope="module")
def reference():
    return weights_in(torchrun(SCRIPT, "fork", __file__, ranks=1))


def job(tmp_path, name, start_method):
    # Snapshots are as rare as in a long run with a large state.
    prefix = ("env", "--chdir", str(tmp_path), "SEAMARK_MAX_OVERHEAD=0.00001")
    arguments = (start_method, str(tmp_path / "gate"))
    return standalone(tmp_path / name, "--auto-resume", prefix=prefix, script=SCRIPT, arguments=arguments, quiet=False)


@pytest.mark.timeout(400)
@pytest.mark.parametrize("start_method", START_METHODS)
def test_a_step_that_waits_for_a_worker_is_finished_and_saved(start_method, reference, tmp_path):
    with job(tmp_path, "first", start_method) as run:
        wait_for("the step that waits", lambda: "sample 80 is done" in run.text(), 150)
        command = psutil.Process(run.process.pid)
        for process in [*reversed(command.children(recursive=True)), command]:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.terminate()
        (tmp_path / "gate").touch()
        assert run.finish() == 143, run.text()
        assert "no finished step is lost" in run.text()
    with job(tmp_path, "second", start_method) as run:
        assert run.finish(150) == 0, run.text()
        assert "sample 80 is done" not in run.text()
        assert weights_in(run.text()) == reference


@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.parametrize("start_method", START_METHODS)
def test_a_script_terminates_its_processes_as_under_plain_python(start_method):
    command = [sys.executable, str(PROGRAMS / "terminated_workers.py"), start_method]
    plain = subprocess.check_output(command, text=True)
    assert plain.count("exit code") == 3
    assert subprocess.check_output([*command, "watched"], text=True) == plain
