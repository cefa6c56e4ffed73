"""A resume on a new machine is checked against the trace in the bucket."""

import re

import pytest

from seamark._storage.catalog import trainings_in
from seamark._storage.traces import RankTrace, read_trace
from support.spot_machines import Machine, saved_steps

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

IDENTICAL = re.compile(r"resumed from step \d+;.* checked \d+ repeated steps?: identical")


def has_trace_after_newest_checkpoint(bucket):
    (directory,) = trainings_in(bucket)
    try:
        traces = [RankTrace.decode(read_trace(directory, rank)) for rank in range(2)]
    except FileNotFoundError:
        return False
    return all(trace.has_step_from(saved.step) for trace in traces for saved in saved_steps(bucket))


def test_after_sigterm_and_after_the_loss_of_the_machine(bucket, monkeypatch):
    monkeypatch.setenv("EPOCHS", "30")
    with Machine(bucket, every="never") as machine:
        machine.train(3)
        machine.preempt()
    with Machine(bucket, every="8") as machine:
        machine.wait(lambda: "checked 1 repeated step: identical" in machine.text)
        machine.wait(lambda: len(saved_steps(bucket)) > 1 and has_trace_after_newest_checkpoint(bucket))
    with Machine(bucket) as machine:
        machine.wait(lambda: IDENTICAL.search(machine.text))
