"""A hang of the whole job is published before its culprit is known, so the event blames no rank."""

import json
from contextlib import closing

import pytest

from support.standalone import TORCH
from support.suite import suite

pytestmark = [pytest.mark.long, pytest.mark.suite]

SCRIPT = """
import time, torch, torch.distributed as dist, seamark

listener = seamark.FailureListener(job="job")
assert listener.wait_ready(30.0)

@seamark.Wrapper(idle_timeout=2.0)
def train(call: seamark.CallWrapper):
    dist.init_process_group("gloo")
    for step in range(10):
        if (call.state.restarts, dist.get_rank(), step) == (0, 1, 5):
            time.sleep(1000)
        dist.all_reduce(torch.ones(1))
        call.ping()

train()
failure = listener.get(30.0).failure
assert (failure.member, failure.rank, failure.node, failure.cause.code) == ("job", -1, "", "job hang"), failure
"""


def test_listeners_and_events_name_the_job_and_the_incident_names_the_culprit(tmp_path):
    script = tmp_path / "script.py"
    script.write_text(SCRIPT)
    with suite(tmp_path / "s", agents=1) as made:
        with closing(made.run(tmp_path / "r", *TORCH, "--nproc-per-node", "2", script=script)) as run:
            assert run.finish() == 0, run.text() + run.logs()
        events = map(json.loads, made.command("events", "job", "--json").splitlines())
        assert [event["failure"]["rank"] for event in events if event["event"] == "failure"] == [-1]
        assert "job failed: no rank makes progress" in made.command("events", "job")
        (incident,) = json.loads(made.command("why", "job", "--json"))["incidents"]
        assert incident["failures"][0]["rank"] == 1
