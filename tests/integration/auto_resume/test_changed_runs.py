"""A run with ``--resume-from`` has the bits of a plain script that makes the same change at the same step."""

import json
import os
import re
import signal
import subprocess
import sys

import psutil
import pytest

from support.checkout import PROGRAMS
from support.proofs import size
from support.spot_machines import result_in
from support.standalone import SEAMARK, wait_for

SCRIPT = PROGRAMS / "unchanged/changeable.py"
KINDS = size(["loop"], ["loop", "transformers", "lightning"])
pytestmark = [pytest.mark.timeout(900), pytest.mark.proof, pytest.mark.parametrize("kind", KINDS)]


def rates_in(text):
    return {int(step): float(rate) for step, rate in re.findall(r"STEP (\d+) (\S+)", text)}


def plain(home, *arguments):
    (home := home / "plain").mkdir(exist_ok=True)
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
    command += [f"--log-dir={home}/logs", "--nproc-per-node=2", SCRIPT, *arguments]
    return subprocess.run(command, cwd=home, check=True, capture_output=True, text=True).stdout


def job(home, options, arguments, events=()):
    """Runs a job, and calls each event with it when it has reached the event's step. Returns its code and output."""
    (work := home / "work").mkdir(exist_ok=True)
    env = (
        os.environ
        | dict.fromkeys(["XDG_RUNTIME_DIR", "XDG_STATE_HOME"], str(home))
        | {"NODE_HOLD": str(home / "terminal")}
    )
    env["NODE_HOLD"] *= bool(events)
    if any(event is kill_rank for _, event in events):
        options = ["--verbose", *options]
    command = [*SEAMARK, "run", "--standalone", "--nproc-per-node=2", "--auto-resume", *options, SCRIPT, *arguments]
    with (terminal := home / "terminal").open("w") as log:
        process = subprocess.Popen(command, cwd=work, env=env, stdout=log, stderr=log)
    try:
        for step, event in events:
            wait_for(f"step {step}", lambda step=step: step in rates_in(terminal.read_text()) or process.poll(), 200)
            event(process, terminal.read_text())
        return process.wait(300), terminal.read_text()
    finally:
        process.kill()
        print(terminal.read_text())


def stop(process, text):
    process.terminate()


def kill_rank(process, text):
    ranks = (each for each in psutil.Process(process.pid).children(recursive=True) if f"{each.pid}" in pids(text))
    next(ranks).send_signal(signal.SIGKILL)


def pids(text):
    return re.findall(r"\d+", re.search(r"rank 0 pid .*", text)[0])


def files_in(directory):
    return {path.relative_to(directory): path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def test_a_finished_run_trains_longer_and_survives_a_kill_and_sigterm(tmp_path, kind):
    assert job(tmp_path, ["--checkpoint-dir=saved"], [kind])[0] == 0
    (parent,) = (work := tmp_path / "work").glob("saved/_seamark-*")
    checkpoints, outputs = files_in(parent), files_in(work / "out")
    child = ["--checkpoint-dir=saved", "--resume-from=saved"], [kind, "--epochs=6"]
    code, first = job(tmp_path, *child, [(28, kill_rank), (36, stop)])
    assert (code, min(rates_in(first))) == (143, 24)
    assert f"this run starts from step 24 of saved/{parent.name}" in first
    code, second = job(tmp_path, *child)
    assert (code, "this run starts" in second) == (0, False)
    assert min(rates_in(second)) > 36
    assert result_in(second) == result_in(plain(tmp_path, kind, "--epochs=6"))
    assert files_in(parent) == checkpoints
    kept = [
        *files_in(work / "out").items(),
        *(each for copies in work.glob("_seamark.parent-*/out") for each in files_in(copies).items()),
    ]
    assert set(outputs.items()) <= set(kept)
    for table in ("out/lightning_logs/version_0/metrics.csv",) * (kind == "lightning"):
        assert (work / table).read_text() == (tmp_path / "plain" / table).read_text()
    listing = subprocess.run([*SEAMARK, "checkpoints", "list", "--json", "saved"], cwd=work, capture_output=True).stdout
    rows = {row["step"]: row for row in json.loads(listing)}
    assert (rows[24]["parent"], rows[48]["parent"]) == (None, {"run": str(parent), "step": 24})
    assert all(row["loss"] > 0 and row["loss_step"] < step for step, row in rows.items())


@pytest.mark.long
def test_a_rate_a_longer_cosine_schedule_and_skipped_steps_apply_at_the_saved_step(tmp_path, kind):
    code, text = job(tmp_path, [], [kind, "--cosine"], [(10, stop)])
    assert code == 143
    before = rates_in(text)
    for options, arguments in (([], ["--lr=0.002"]), ([], ["--epochs=5"]), (["--skip-steps=18:21"], [])):
        code, text = job(tmp_path, ["--resume-from=.", *options], [kind, "--cosine", *arguments])
        assert code == 0
        step, after = min(rates_in(text)), rates_in(plain(tmp_path, kind, "--cosine", *arguments))
        assert step > 10
        rates = [before[each] if each < step else after[each] for each in sorted(after)]
        rates[18:21] = [None] * 3 if options else rates[18:21]
        assert result_in(text) == result_in(
            plain(tmp_path, kind, "--cosine", *arguments, f"--rates={json.dumps(rates)}")
        )
