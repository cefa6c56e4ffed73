"""A line that only looks like a hang gets more time, and one that never ends still ends the job."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from support.standalone import standalone
from support.suite import suite

pytestmark = pytest.mark.integration

SCRIPT = """
import sys, time
import seamark, torch, torch.distributed as dist

def upload():
    time.sleep(float(sys.argv[1]))

def train():
    dist.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for step in seamark.track(None, model=model, optimizer=optimizer).steps(10):
        optimizer.zero_grad()
        model(torch.ones(2)).sum().backward()
        optimizer.step()
        if step in (3, 6) and dist.get_rank() == 0:
            upload()
    dist.destroy_process_group()

(seamark.Wrapper()(train) if sys.argv[2] == "wrapped" else train)()
"""
# The step timeout limits how often a wait is extended.
OPTIONS = ("--env", "SEAMARK_WAIT_TIMEOUT=1", "--env", "SEAMARK_STEP_TIMEOUT=8", "--shutdown-timeout", "2")
# An extension belongs to a step, which the coordinator learns only from periodic reports.
AFTER_A_REPORT = ("--env", "SEAMARK_WAIT_TIMEOUT=4", "--shutdown-timeout", "2")


@pytest.mark.parametrize("way", ["tracked", pytest.param("wrapped", marks=pytest.mark.long)])
@pytest.mark.parametrize(("seconds", "code"), [(12, 0), pytest.param(9999, 1, marks=pytest.mark.long)])
def test_a_slow_upload_succeeds_and_an_endless_one_fails(tmp_path: Path, way: str, seconds: int, code: int) -> None:
    script = tmp_path / "script.py"
    script.write_text(SCRIPT)
    options = OPTIONS if code else AFTER_A_REPORT
    with standalone(tmp_path, "--nproc-per-node", "2", *options, script=script, arguments=(str(seconds), way)) as run:
        assert run.finish(150.0) == code, run.text() + run.logs()
        told = [line for line in run.text().splitlines() if "Seamark waits until" in line]
        assert told, run.text()
        assert all("script.py:6 in upload" in line for line in told), run.text()
        assert code or len(run.incidents()) == 1, run.text()


@pytest.mark.long
def test_the_ranks_of_other_nodes_wait_for_a_slow_upload(tmp_path: Path) -> None:
    script = tmp_path / "script.py"
    script.write_text(SCRIPT)
    options = ("--nnodes", "3", "--nproc-per-node", "1", *AFTER_A_REPORT)
    with (
        suite(tmp_path / "s", agents=3, slots=1) as cluster,
        closing(cluster.run(tmp_path, *options, script=script, arguments=("12", "tracked"))) as run,
    ):
        assert run.finish(150.0) == 0, run.text() + run.logs()
        assert len(run.incidents()) == 1, run.text()
