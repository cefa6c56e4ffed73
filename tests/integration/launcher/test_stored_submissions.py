"""A job of a standing cluster is a stored submission: it needs no command, and can be submitted again."""

from __future__ import annotations

import json
import os
import signal
import socket
import stat
import subprocess
import sys
from contextlib import closing

import pytest

from seamarkd.cli import job_history
from seamarkd.common.jobs import ENDED
from seamarkd.common.one_account import user_name
from support.standalone import SEAMARK, wait_for
from support.suite import suite

pytestmark = [pytest.mark.suite]

SCRIPT = """
import json, os, pathlib, sys, time

out = pathlib.Path(sys.argv[1])
(out / "results").mkdir(parents=True, exist_ok=True)
with open(out / "results/starts", "a") as file:
    print(json.dumps(dict(os.environ)), file=file)
while not (out / "finish").exists():
    time.sleep(0.02)
"""
PLAIN = ("--preload", "none")
ME = f"({user_name(os.geteuid())} on {socket.gethostname()})"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with suite(tmp_path_factory.mktemp("s"), agents=1, slots=1) as made:
        yield made


@pytest.fixture(autouse=True)
def free_slot(cluster):
    """The job of a test that has failed must not keep the next one waiting."""
    yield
    for job in cluster.status()["coordinator"]["jobs"]:
        if job["state"] not in ENDED:
            cluster.command("cancel", job["job"])


@pytest.fixture
def script(tmp_path):
    path = tmp_path / "waits.py"
    path.write_text(SCRIPT)
    return path


def starts(out):
    path = out / "results/starts"
    return [json.loads(line) for line in path.read_text().split("\n")[:-1]] if path.exists() else []


def state_of(cluster, name):
    return next((job["state"] for job in cluster.status()["coordinator"]["jobs"] if job["job"] == name), "")


def finish(cluster, name, out):
    (out / "finish").touch()
    wait_for(f"the end of {name}", lambda: state_of(cluster, name) == "SUCCEEDED")


def test_jobs_outlive_their_commands_and_a_reboot_and_keep_their_umask(cluster, script, tmp_path):
    first, second = tmp_path / "first", tmp_path / "second"
    with closing(cluster.run(tmp_path / "r", *PLAIN, name="first", script=script, arguments=(str(first),))) as run:
        wait_for("its start", lambda: starts(first))
        run.process.terminate()
        assert run.finish() == 143
        assert "job first goes on without this command" in run.text()
    command = [*SEAMARK, "run", "--detach", "--name", "second", "--log-dir", second / "logs", *PLAIN, script, second]
    assert subprocess.check_output(command, env=cluster.env, umask=0o027, text=True) == "second\n"
    for name, signum in (("first", signal.SIGINT), ("second", signal.SIGTERM)):
        command = [*SEAMARK, "run", "--attach", name]
        with subprocess.Popen(command, env=cluster.env, stderr=subprocess.PIPE, text=True) as watcher:
            assert watcher.stderr.readline() == f"job {name}\n"
            watcher.send_signal(signum)
            assert watcher.wait(30) == 128 + signum
    assert (state_of(cluster, "first"), state_of(cluster, "second")) == ("RUNNING", "PENDING")
    cluster.command("down", "--keep-jobs")
    cluster.up()
    wait_for("its second start", lambda: len(starts(first)) == 2)
    finish(cluster, "first", first)
    wait_for("the queued job", lambda: starts(second))
    finish(cluster, "second", second)
    modes = [stat.S_IMODE(path.stat().st_mode) for path in (second, second / "results", second / "results/starts")]
    assert modes == [0o750, 0o750, 0o640]


def test_sigterm_of_a_scheduler_stops_the_job(cluster, script, tmp_path):
    command = [*SEAMARK, "run", "--name", "batch", *PLAIN, script, tmp_path]
    with subprocess.Popen(command, env=cluster.env | {"KUBERNETES_SERVICE_HOST": "127.0.0.1"}) as process:
        wait_for("its start", lambda: starts(tmp_path))
        process.terminate()
        assert process.wait(60) == 143
    assert f"seamark run received SIGTERM {ME}" in cluster.command("why", "batch")


def test_a_cancelled_job_is_resumed_with_its_variables_although_none_was_stored(cluster, script, tmp_path):
    secret = "made-up-3kQ9vX7zPw1LmN5t"
    shell = {"API_KEY": secret, "RATE": "0.1", "SSH_TTY": "/dev/pts/1"}
    options = ("--detach", "--name", "again", "--env", "OMP_NUM_THREADS=3", *PLAIN)
    cluster.command("run", *options, str(script), str(tmp_path), "--hub-token", f"{secret}-2", **shell)
    wait_for("its start", lambda: starts(tmp_path))
    shown = cluster.command("status", "again")
    assert "waits.py" in shown
    assert secret not in shown
    assert "has not ended" in cluster.command("resume", "again", code=64)
    cluster.command("down")
    assert not any(f'{secret}"'.encode() in path.read_bytes() for path in cluster.state.glob("coordinator.db*"))
    cluster.up()
    assert f"seamark down {ME}" in cluster.command("why", "again")

    assert "this shell: API_KEY, RATE." in cluster.command("resume", "again", code=64, RATE="0.2")
    cluster.command("resume", "again", **shell | {"SSH_TTY": "/dev/pts/2", "DEBUG": "1"})
    wait_for("its second start", lambda: len(starts(tmp_path)) == 2)
    found = {name: starts(tmp_path)[1].get(name) for name in ("API_KEY", "RATE", "OMP_NUM_THREADS", "DEBUG")}
    assert found == {"API_KEY": secret, "RATE": "0.1", "OMP_NUM_THREADS": "3", "DEBUG": None}
    cluster.command("cancel", "again")
    wait_for("its end", lambda: state_of(cluster, "again") == "CANCELLED")
    assert f"by seamark cancel {ME}" in cluster.command("why", "again")

    cluster.command("resume", "again", "--env", "RATE=0.2", **shell)
    finish(cluster, "again", tmp_path)
    assert starts(tmp_path)[2]["RATE"] == "0.2"
    assert "nothing to resume" in cluster.command("resume", "again", code=64)


def test_a_resume_waits_for_a_job_that_is_still_stopping(cluster, script, tmp_path):
    script.write_text(f"import signal; signal.signal(signal.SIGTERM, signal.SIG_IGN){SCRIPT}")
    cluster.command("run", "--detach", "--name", "slow", *PLAIN, str(script), str(tmp_path))
    wait_for("its start", lambda: starts(tmp_path))
    with subprocess.Popen([*SEAMARK, "cancel", "slow"], env=cluster.env) as cancel:
        wait_for("its stop", lambda: "stopping" in cluster.command("why", "slow"))
        cancel.kill()
    with subprocess.Popen([*SEAMARK, "resume", "slow"], env=cluster.env, stderr=subprocess.PIPE, text=True) as process:
        assert process.stderr.readline() == "waiting until job slow has stopped\n"
        (tmp_path / "finish").touch()
        assert process.wait(60) == 0, process.stderr.read()
    finish(cluster, "slow", tmp_path)
    assert len(starts(tmp_path)) == 2


TRAINING = """
import os, pathlib, sys, time, torch

torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
here = pathlib.Path(__file__).parent
for step in range(40):
    loss = model(torch.randn(8, 4)).square().mean()
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    print("step", step, flush=True)
    time.sleep(0.3 if step >= 20 and (here / "slow").exists() else 0)
pathlib.Path(sys.argv[1]).write_text(repr(model.weight.tolist()))
"""


def test_a_detached_training_is_recorded_and_resumed_without_any_command(cluster, tmp_path):
    script, saves = tmp_path / "train.py", str(tmp_path / "saves")
    script.write_text(TRAINING)
    subprocess.run([sys.executable, script, tmp_path / "plain"], check=True, stdout=subprocess.DEVNULL)
    (tmp_path / "slow").touch()
    options = ("--detach", "--name", "train", "--auto-resume", "--from-scratch", "--checkpoint-dir", saves)
    cluster.command("run", *options, str(script), str(tmp_path / "ours"))
    log = cluster.state / "jobs/train/logs/rank_0.log"
    wait_for("step 20", lambda: log.exists() and "step 20" in log.read_text())
    cluster.command("cancel", "train")
    assert "to resume, run: seamark resume train" in cluster.command("run", "--attach", "train", code=130)
    (tmp_path / "slow").unlink()
    cluster.command("resume", "train")
    cluster.command("run", "--attach", "train")
    assert (tmp_path / "ours").read_text() == (tmp_path / "plain").read_text()

    def ended_jobs():
        jobs = [job for job in job_history.read(job_history.beside_checkpoints(saves)) if job.result]
        return jobs if len(jobs) == 2 else None

    first, second = wait_for("the history", ended_jobs)
    assert first.result == f"cancelled: stopped: by seamark cancel {ME}"
    assert second.has_finished_run
    assert second.continues_from >= 20
    assert cluster.command("why", "train").count("by seamark cancel") == 1
