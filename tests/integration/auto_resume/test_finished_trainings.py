"""A later job of a command leaves out the trainings that have finished, and ends with the files of plain bash."""

import shlex
import shutil
import subprocess
import sys

import pytest

from support.buckets import bucket, s3  # noqa: F401 - fixtures
from support.launchers import LAUNCHED
from support.standalone import Run, reference_environment, standalone
from support.suite import free_ports, suite

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600)]

PYTHON = shlex.quote(sys.executable)
SCRIPT = shlex.quote(str(LAUNCHED / "in_a_row.py"))
TRAIN = f"{PYTHON} {SCRIPT}"
LEFT_OUT = "has finished training 1 of this command, which is left out"


def command(home, line):
    (home / "work").mkdir(parents=True, exist_ok=True)
    return {"script": "bash", "arguments": ("-c", line), "prefix": ("env", "-C", str(home / "work")), "quiet": False}


def finish(run, code):
    (run.home / "command.pid").write_text(str(run.process.pid))
    assert run.finish(300) == code, run.text() + run.logs()
    return " ".join(run.text().split())


def run_job(home, line, *options, code=0):
    with standalone(home, "--auto-resume", "--preload", "none", *options, "--", **command(home, line)) as run:
        return finish(run, code)


def texts_in(home):
    """Each file's distinct lines for a shell's log, which may repeat a step, and its lines for any other text."""
    texts = {}
    for path in (home / "work").iterdir():
        lines = [] if path.suffix == ".pt" or path.is_dir() else path.read_text().splitlines()
        texts[path.name] = list(dict.fromkeys(lines)) if path.suffix == ".log" else lines
    return texts


def plain_texts(home, line):
    (work := home / "plain/work").mkdir(parents=True)
    subprocess.run(["bash", "-c", line], cwd=work, env=reference_environment(), check=True)
    return texts_in(home / "plain")


@pytest.mark.parametrize(
    ("place", "machine"),
    [
        pytest.param("directory", "new", marks=pytest.mark.long),
        ("bucket", "new"),
        pytest.param("bucket", "same", marks=pytest.mark.long),
    ],
)
def test_a_finished_training_and_the_logs_come_back_from_the_run_directory(tmp_path, request, place, machine):
    location = request.getfixturevalue("bucket") if place == "bucket" else str(tmp_path / "runs")
    options = ("--checkpoint-dir", location, "--copy-outputs")
    line = f"{TRAIN} first best | tee first.log; {TRAIN} second stop > second.log"
    run_job(tmp_path, line, *options, code=143)
    if machine == "new":
        shutil.rmtree(tmp_path / "work")
    terminal = run_job(tmp_path, line, *options)
    assert texts_in(tmp_path) == plain_texts(tmp_path, line), terminal
    assert LEFT_OUT in terminal


@pytest.mark.long
def test_a_training_that_runs_again_on_a_new_machine_takes_its_line_back(tmp_path, request):
    options = ("--checkpoint-dir", request.getfixturevalue("bucket"))
    line = f"{TRAIN} first | wc -l > count; {TRAIN} second stop"
    run_job(tmp_path, line, *options, code=143)
    shutil.rmtree(tmp_path / "work")
    terminal = run_job(tmp_path, line, *options)
    assert texts_in(tmp_path) == plain_texts(tmp_path, line), terminal


@pytest.mark.long
@pytest.mark.parametrize("start", ["spawn", "fork"])
def test_a_script_that_has_started_its_own_ranks_is_left_out(tmp_path, start):
    line = f"START={start} PORT={free_ports(1)[0]} {TRAIN} first spawn > first.log; {TRAIN} second stop"
    run_job(tmp_path, line, code=143)
    terminal = run_job(tmp_path, line)
    assert texts_in(tmp_path) == plain_texts(tmp_path, line), terminal
    assert LEFT_OUT in terminal


@pytest.mark.long
def test_each_training_gets_its_own_version_of_a_file_that_a_later_one_has_overwritten(tmp_path):
    line = f"{TRAIN} first best; {TRAIN} other_one; {TRAIN} second best stop"
    run_job(tmp_path, line, code=143)
    terminal = run_job(tmp_path, line)
    assert texts_in(tmp_path) == plain_texts(tmp_path, line), terminal


@pytest.mark.long
@pytest.mark.suite
def test_all_hosts_leave_out_a_finished_training(tmp_path):
    place = "--nnodes $NNODES --node-rank $NODE_RANK --master-addr $MASTER_ADDR --master-port $MASTER_PORT"
    trainings = "{0} first > first-$NODE_RANK.log && {0} second stop"
    line = trainings.format(f"{PYTHON} -m torch.distributed.run {place} {SCRIPT}")
    with suite(tmp_path / "suite") as hosts:
        # Only under a scheduler does SIGTERM to the command stop a job of the cluster.
        env = hosts.env | {"LSB_JOBID": "1"}
        for code in (143, 0):
            run = Run(tmp_path, "--nnodes", "2", "--auto-resume", "--", env=env, **command(tmp_path, line))
            try:
                terminal = finish(run, code)
            finally:
                run.close()
    alone = f"{PYTHON} -m torch.distributed.run --standalone --local-addr 127.0.0.1 --nproc-per-node 2 {SCRIPT}"
    wanted = plain_texts(tmp_path, "NODE_RANK=0; touch first-1.log; " + trainings.format(alone))
    assert texts_in(tmp_path) == wanted, terminal
    assert LEFT_OUT in terminal
