"""An error at the start of a job names the host, which may lack a package or a file."""

from __future__ import annotations

import pytest

from seamark._protocol.messages import JobProgress, WorkerExited
from seamarkd.common.worker_exits import NOT_STARTED
from support.coordinator_bench import Bench


@pytest.mark.parametrize(
    ("nodes", "status", "steps", "said"),
    [
        (2, 1, 0, "rank 1 exited with code 1 (on node n0); "),
        (2, NOT_STARTED, 0, "rank 1 could not be started (on node n0); "),
        pytest.param(2, 1, 5, "rank 1 exited with code 1; ", id="not after a step"),
        pytest.param(1, 1, 0, "rank 1 exited with code 1; ", id="not if there is no other host"),
    ],
)
def test_an_error_before_the_first_step_names_its_node(nodes: int, status: int, steps: int, said: str) -> None:
    bench = Bench(nodes=nodes)
    bench.run(wrapped=False)
    bench.now = 1.0
    bench.send(JobProgress("job", {"job/1": steps}, {}))
    bench.send(WorkerExited(0, "job", 0, "job/1", "g0r1", status, False, False, False, "", "/log", [], 0, node="n0"))
    assert bench.job.texts.sentence.startswith(said)
