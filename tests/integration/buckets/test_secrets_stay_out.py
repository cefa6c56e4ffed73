"""A job has made-up secrets in its arguments, its environment and its variables."""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from support.buckets import SECRET, download
from support.checkout import PROGRAMS
from support.spot_machines import Machine, result_in, saved_steps
from support.standalone import reference_environment

pytestmark = pytest.mark.timeout(400)

MARK = "madeUp"
ARGUMENTS = (
    *("--data", f"pipe:curl http://127.0.0.1:9/{{0..9}}.tar?sig={MARK}Sig -H 'Authorization:Bearer {MARK}Header'"),
    *("--judge", f'{{"model": "a", "api_key": "sk-{MARK}Json"}}'),
    f"--hub-token=hf_{MARK}Hub",
)


def files_with_secrets(directory):
    files = (Path(parent, name) for parent, _, names in os.walk(directory) for name in names)
    pattern = re.compile(f"{MARK}|{SECRET}".encode())
    return {str(path.relative_to(directory)) for path in files if path.is_file() and pattern.search(path.read_bytes())}


@pytest.mark.parametrize("place", ["bucket", pytest.param("directory", marks=pytest.mark.long)])
def test_no_secret_is_stored_or_printed_and_the_job_resumes_with_a_renewed_one(place, request, tmp_path):
    location = request.getfixturevalue("bucket") if place == "bucket" else str(tmp_path / "saves")
    (login := tmp_path / "login").write_text(f"{MARK}File\n")
    script = (PROGRAMS / "unchanged/with_secrets.py", *ARGUMENTS, "--login-file", login)
    env = reference_environment() | {"REPORT_TO": "nobody"}
    plain = subprocess.run([sys.executable, *script], cwd=tmp_path, env=env, capture_output=True, text=True, check=True)
    pod = {"PET_STANDALONE": "1", "REPORT_TO": f"{MARK}First", "STAGE": "training"}
    own_file = {"out/training_args.bin"}

    with Machine(location, script=script, ranks=1, pod=pod) as machine:
        machine.train(7)
        pid = re.findall(r"STEP \d+ of (\d+)", machine.text)[-1]
        os.kill(int(pid), signal.SIGKILL)
        machine.wait(lambda: len(set(re.findall(r"STEP \d+ of (\d+)\n", machine.text))) == 2)
        machine.train(7)
        machine.preempt()
        assert "to resume, run the job's command again" in machine.text
        assert files_with_secrets(machine.home) == own_file

    step = saved_steps(location)[-1].step
    if place == "bucket":
        download(location.removeprefix("s3://bucket/"), tmp_path / "saves")
    assert list((tmp_path / "saves").rglob("record-*"))
    assert list((tmp_path / "saves/_seamark.jobs").iterdir())
    assert files_with_secrets(tmp_path / "saves") == set()

    renewed = {"REPORT_TO": f"{MARK}RenewedAndLonger", "STAGE": "finishing"}
    with Machine(location, script=script, ranks=1, pod=pod | renewed) as machine:
        assert machine.finish() == result_in(plain.stdout)
        assert 7 < machine.steps()[0] <= step + 1
        assert files_with_secrets(machine.home) == own_file
