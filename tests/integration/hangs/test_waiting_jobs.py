"""Outside the wrapper, Seamark restarts a job quickly only if no rank can end the wait, and says what it waits for."""

from __future__ import annotations

import os
import re
import signal
import subprocess
from contextlib import closing, contextmanager

import pytest

from support.standalone import SEAMARK, standalone, torchrun, wait_for
from support.suite import suite

pytestmark = pytest.mark.integration

SCRIPT = """
import ctypes, hashlib, os, signal, subprocess, sys, threading, time
from datetime import timedelta
import torch, torch.distributed as dist

def sample_metrics():
    while not time.sleep(0.5):
        sum(range(100_000))

def spin():
    os.nice(19)
    libc, lock = ctypes.CDLL(None), ctypes.pointer(ctypes.c_int())
    libc.pthread_spin_init(lock, 0), libc.pthread_spin_lock(lock), libc.pthread_spin_lock(lock)

def keep_gil():
    import re
    # Without a GPU, torch only says that it has started CUDA.
    torch.cuda._initialized = True
    time.sleep(2)
    signal.signal(signal.SIGALRM, signal.default_int_handler)
    signal.alarm(14)
    try:
        re.match(r"(a+)+$", "a" * 64 + "b")
    except KeyboardInterrupt:
        torch.cuda._initialized = False

def wait_for_file():
    while not os.path.exists(os.path.join(os.path.dirname(__file__), "go")):
        time.sleep(0.2)

def repeat(work, seconds=12):
    for _ in range(2 * seconds):
        work(), time.sleep(0.5)

def happen(what, rank):
    if what == "mismatch":
        threading.Thread(target=spin, daemon=True).start()
        if rank:
            dist.all_reduce(torch.ones(1), group=other, async_op=True).wait()
    elif what == "collectives":
        repeat(lambda: dist.all_reduce(torch.ones(1)))
    elif rank == 0:
        return
    elif what == "blocks":
        wait_for_file()
    elif what == "gil":
        keep_gil()
    elif what == "stops":
        print("stopping", os.getpid(), flush=True)
        os.kill(os.getpid(), signal.SIGSTOP)
    elif what == "forward":
        repeat(lambda: model.module(torch.ones(2)))
    elif what == "batches":
        repeat(iter(torch.utils.data.DataLoader(range(99), generator=torch.Generator())).__next__)
    elif what == "child":
        subprocess.run([sys.executable, "-c", "import time\\nend = time.time() + 12\\nwhile time.time() < end: pass"])

threading.Thread(target=sample_metrics, daemon=True).start()
dist.init_process_group("gloo", **({"timeout": timedelta(hours=2)} if "patient" in sys.argv else {}))
other = dist.new_group()
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
optimizer = torch.optim.Adam(model.parameters())
events = dict(enumerate(sys.argv[1].split(","), start=4)) if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0" else {}
for step in range(12):
    happen(events.get(step, ""), dist.get_rank())
    optimizer.zero_grad()
    model(torch.full((2,), step + dist.get_rank() / 2)).square().sum().backward()
    optimizer.step()
print("weights", hashlib.sha256(model.module.weight.detach().numpy().tobytes()).hexdigest(), flush=True)
dist.destroy_process_group()
"""


def line_of(text):
    return f"script.py:{next(number for number, line in enumerate(SCRIPT.splitlines(), 1) if text in line)} "


def weights_in(text):
    return set(re.findall(r"weights (\w{64})", text))


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory):
    (script := tmp_path_factory.mktemp("plain") / "script.py").write_text(SCRIPT)
    (weights,) = weights_in(torchrun(script, "none"))
    return {weights}


def options_for(home, timeouts):
    (home / "script.py").write_text(SCRIPT)
    settings = (f"--env=SEAMARK_{name.upper()}_TIMEOUT={seconds}" for name, seconds in timeouts.items())
    return "--auto-resume", "--checkpoint-dir", str(home / "saves"), *settings


@contextmanager
def job(home, *arguments, **timeouts):
    options = "--nproc-per-node", "2", *options_for(home, timeouts)
    with standalone(home, *options, script=home / "script.py", arguments=arguments) as run:
        yield run


def test_mismatched_collectives_are_restarted_beside_a_spinning_thread_and_a_logger(tmp_path, undisturbed):
    with job(tmp_path, "mismatch", deadlock=4) as run:
        assert run.finish() == 0, run.text() + run.logs()
        assert len(run.incidents()) == 1
        assert re.search(rf"rank 1 waits in a collective or for its GPU at \S*{line_of('group=other')}", run.text())
        assert weights_in(run.logs()) == undisturbed


@pytest.mark.long
def test_a_blocked_rank_is_named_and_restarted_later_although_a_logger_runs(tmp_path, undisturbed):
    with job(tmp_path, "blocks", deadlock=2, wait=10) as run:
        assert run.finish() == 0, run.text() + run.logs()
        (incident,) = run.incidents()
        assert incident["failures"][0]["rank"] == 1
        assert re.search(r"rank 1 waits at \S*script.py:\d+ in wait_for_file. Seamark waits until \d\d:", run.text())
        assert re.search(r"no rank makes progress for 1\d s", run.text())
        assert weights_in(run.logs()) == undisturbed


def test_work_without_steps_is_no_hang(tmp_path):
    with job(tmp_path, "forward,batches,collectives,child", deadlock=6, wait=6) as run:
        assert run.finish(150.0) == 0, run.text() + run.logs()
        assert run.incidents() == []
        assert "rank 1 computes at" in run.text()


@pytest.mark.long
def test_native_code_that_keeps_the_gil_is_no_hang(tmp_path, undisturbed):
    with job(tmp_path, "gil", deadlock=6, wait=8) as run:
        assert run.finish(150.0) == 0, run.text() + run.logs()
        assert run.incidents() == []
        assert "rank 1 computes at an unknown line (native code holds the GIL)" in run.text()
        assert weights_in(run.logs()) == undisturbed


@pytest.mark.long
def test_a_stopped_rank_is_waited_for(tmp_path, undisturbed):
    with job(tmp_path, "stops", deadlock=2) as run:
        wait_for("the warning", lambda: "rank 1 is stopped by a signal. Seamark waits until" in run.text())
        os.kill(int(re.search(r"stopping (\d+)", run.logs())[1]), signal.SIGCONT)
        assert run.finish() == 0, run.text() + run.logs()
        assert run.incidents() == []
        assert weights_in(run.logs()) == undisturbed


@pytest.mark.long
def test_the_setting_kills_a_stopped_rank(tmp_path, undisturbed):
    with job(tmp_path, "stops", stopped=0.5) as run:
        assert run.finish() == 0, run.text() + run.logs()
        (incident,) = run.incidents()
        assert "stopped by a signal for more than 0.5 s" in incident["failures"][0]["cause"]["text"]
        assert weights_in(run.logs()) == undisturbed


@pytest.mark.long
def test_a_cluster_waits_as_long_as_the_process_group_does_and_status_says_so(tmp_path, undisturbed):
    options = "--nnodes", "2", "--nproc-per-node", "1", *options_for(tmp_path, {"deadlock": 2})
    with (
        suite(tmp_path / "s", agents=2, slots=1) as cluster,
        closing(cluster.run(tmp_path, *options, script=tmp_path / "script.py", arguments=("blocks", "patient"))) as run,
    ):
        wait_for("the warning", lambda: "Seamark waits until" in run.text())
        environment = run.env | {"COLUMNS": "400"}
        status = subprocess.run([*SEAMARK, "status"], env=environment, capture_output=True, text=True).stdout
        assert re.search(r"rank 1 waits at \S*script.py:\d+ in wait_for_file\. .*\(1[12]\d min more", status), status
        (tmp_path / "go").touch()
        assert run.finish() == 0, run.text() + run.logs()
        assert run.incidents() == []
        assert weights_in(run.logs()) == undisturbed
