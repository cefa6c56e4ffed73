"""A job that has trained outlasts an outage of its bucket, also if its ranks restart in the meantime."""

import os
import re
import signal

import pytest

from support.spot_machines import SCRIPT, Machine, result_in
from support.standalone import torchrun

pytestmark = pytest.mark.timeout(600)


def test_a_restart_waits_for_the_bucket(s3, bucket, monkeypatch):
    monkeypatch.setenv("EPOCHS", "3")
    monkeypatch.setenv("SEAMARK_BUCKET_TIMEOUT", "1")
    with Machine(bucket, "--max-restarts=1") as machine:
        machine.train(3)
        s3.fault = lambda *_: 503
        os.kill(int(re.search(r"rank 1 pid (\d+)", machine.text)[1]), signal.SIGKILL)
        machine.wait(lambda: "tries again in 2 s" in machine.text or "resumed from step" in machine.text)
        s3.fault = lambda *_: None
        assert machine.finish() == result_in(torchrun(SCRIPT))
