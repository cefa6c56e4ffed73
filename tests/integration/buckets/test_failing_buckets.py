"""Whole jobs whose bucket fails, that race for it, or that go back."""

import os
import re
import time

import pytest

from support.spot_machines import SCRIPT, Machine, result_in, saved_steps
from support.standalone import torchrun

pytestmark = pytest.mark.timeout(400)


@pytest.fixture(scope="module", autouse=True)
def result():
    os.environ["EPOCHS"] = "25"
    return result_in(torchrun(SCRIPT))


@pytest.mark.long
def test_training_and_a_restart_go_on_while_the_server_is_away_for_a_minute_or_denies_access(s3, bucket, result):
    with Machine(bucket) as machine:
        machine.train(15)
        machine.wait(
            lambda: re.search(r"in\s+the\s+bucket:.*next\s+save.*machine\s+costs", machine.seamark("status"), re.DOTALL)
        )
        s3.fault, back_at = lambda *_: 0, time.monotonic() + 60
        machine.train(10)
        os.kill(int(re.findall(r"STEP \d+ of (\d+)", machine.text)[-1]), 9)
        machine.wait(lambda: "resumed from step" in machine.text and "is not saved" in machine.text)
        while time.monotonic() < back_at:
            machine.train(5)
        s3.fault = lambda *_: None
        machine.wait(lambda: "saves work again" in machine.text)
        s3.fault = lambda *_: 403
        machine.wait(
            lambda: "403" in machine.text.partition("Check the credentials")[0][-200:] and "Check the" in machine.text
        )
        machine.train(5)
        s3.fault = lambda *_: None
        assert machine.finish() == result


@pytest.mark.long
def test_a_job_that_can_not_list_makes_no_step(s3, bucket):
    s3.fault = lambda *_: 403
    with Machine(bucket) as machine:
        assert (machine.job.wait(90), machine.steps()) == (3, [])
        assert "it is not known whether the run has a checkpoint" in machine.text


def test_a_newer_job_takes_over_and_a_later_one_goes_back(s3, bucket, result):
    with Machine(bucket) as older:
        older.train(15)
        with Machine(bucket, every="never") as newer:
            assert older.job.wait(120) == 3
            assert "has taken over" in older.text
            newer.train(3)
            before = len(s3.requests)
            newer.preempt()
    # Each rank's part of the emergency checkpoint has gone out once, and only then that of the snapshot before it.
    headers = [path for method, path in s3.requests[before:] if method == "PUT" and path.endswith("/header")]
    newest = max(saved.step for saved in saved_steps(bucket))
    assert [f"{newest:08d}" in path for path in headers] == [True, True, False, False], headers
    first = saved_steps(bucket)[0].step
    with Machine(bucket, "--resume-step", str(first), every="never") as machine:
        assert machine.wait(machine.steps)[0] == first + 1
        machine.wait(lambda: "have moved to" in machine.text)
        found = saved_steps(bucket)
        assert [saved.step for saved in found if "abandoned-" not in saved.directory] == [first]
        assert newest in [saved.step for saved in found if "abandoned-" in saved.directory]
        assert machine.finish() == result


def test_a_mistyped_bucket_is_refused_although_a_write_would_create_it(s3, bucket, result):
    with Machine("s3://mistyped/run", ranks=1) as machine:
        assert machine.job.wait(120) == 3
        assert "NoSuchBucket" in machine.text
    assert "PUT" not in {method for method, _ in s3.requests}
