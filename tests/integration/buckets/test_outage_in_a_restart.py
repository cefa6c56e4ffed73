"""A job that has trained outlasts an outage of its bucket, also if it needs a checkpoint from there."""

import re

import psutil
import pytest

from support.spot_machines import SCRIPT, Machine, result_in, saved_steps
from support.standalone import torchrun

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


def test_a_restart_waits_for_the_bucket(s3, bucket, monkeypatch):
    monkeypatch.setenv("EPOCHS", "3")
    monkeypatch.setenv("SEAMARK_BUCKET_TIMEOUT", "1")
    # A snapshot in memory would make the bucket unnecessary.
    monkeypatch.setenv("SEAMARK_SNAPSHOT_MEGABYTES", "0")
    with Machine(bucket, "--verbose") as machine:
        machine.train(3)
        machine.wait(lambda: saved_steps(bucket))
        s3.fault = lambda *_: 503
        psutil.Process(int(re.search(r"rank 1 pid (\d+)", machine.text)[1])).kill()
        machine.wait(lambda: "tries again in 2 s" in machine.text)
        s3.fault = lambda *_: None
        assert machine.finish() == result_in(torchrun(SCRIPT))
