"""Whole jobs whose bucket can't be reached before their first step."""

import socket

import pytest

from support.buckets import KEY, SECRET, configured, free_ports
from support.spot_machines import SCRIPT, Machine, result_in, saved_steps
from support.standalone import torchrun

pytestmark = pytest.mark.timeout(400)
WAITS = "can't be reached"


@pytest.fixture(autouse=True)
def short_run(monkeypatch):
    monkeypatch.setenv("EPOCHS", "3")


def test_a_job_says_that_it_waits_and_resumes_when_the_bucket_is_back(s3, bucket):
    with Machine(bucket) as machine:
        machine.train(3)
        machine.preempt()
    saved = saved_steps(bucket)[-1].step
    s3.fault = lambda *_: 502
    with Machine(bucket) as machine:
        machine.wait(lambda: WAITS in machine.text)
        s3.fault = lambda *_: None
        assert machine.finish() == result_in(torchrun(SCRIPT))
        assert machine.steps()[0] == saved + 1
        (note,) = (line for line in machine.text.splitlines() if WAITS in line)
        assert "502 Bad Gateway" in note
        assert "keeps trying for 120 s" in note
        assert machine.text.count("can be reached again") == 1


@pytest.mark.long
@pytest.mark.parametrize("part", ["/record-", "/probe-", "/000000"])
def test_an_outage_while_a_job_resumes_ends_the_job_with_2_and_keeps_the_state(s3, bucket, monkeypatch, part):
    with Machine(bucket, ranks=1, every="never") as machine:
        machine.train(3)
        machine.preempt()
    saved, failed = saved_steps(bucket), []

    def fail_from_there(method, path):
        if failed or (part in path and "_seamark.jobs" not in path and (part == "/record-" or "/loop-1/" in path)):
            failed.append(path)
            return 500
        return None

    s3.fault = fail_from_there
    monkeypatch.setenv("SEAMARK_BUCKET_TIMEOUT", "1")
    with Machine(bucket, ranks=1) as machine:
        assert (machine.job.wait(120), machine.steps()) == (2, [])
        assert "500 Internal Server Error" in machine.text
        assert "internal error" not in machine.text
    s3.fault = lambda *_: None
    assert [each.step for each in saved_steps(bucket)] == [each.step for each in saved]


@pytest.mark.long
def test_every_host_exits_with_2_if_the_server_never_answers():
    with socket.create_server(("127.0.0.1", 0)) as silent:
        access = {"AWS_ACCESS_KEY_ID": KEY, "AWS_SECRET_ACCESS_KEY": SECRET, "AWS_REGION": "us-east-1"}
        access["AWS_ENDPOINT_URL"] = f"http://127.0.0.1:{silent.getsockname()[1]}"
        (port,) = free_ports(1)
        pod = {"PET_NNODES": "2", "PET_MASTER_ADDR": "127.0.0.1", "PET_MASTER_PORT": str(port)}
        pod |= {"SEAMARK_INSECURE": "1", "SEAMARK_BUCKET_TIMEOUT": "8"}
        with (
            configured(**access),
            Machine("s3://bucket/run", ranks=1, pod=pod | {"PET_NODE_RANK": "0"}) as master,
            Machine("s3://bucket/run", ranks=1, pod=pod | {"PET_NODE_RANK": "1"}) as other,
        ):
            for machine in (master, other):
                assert (machine.job.wait(180), machine.steps()) == (2, [])
                assert "the server does not answer. Seamark keeps trying for 8 s" in machine.text
