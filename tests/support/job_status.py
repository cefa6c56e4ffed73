"""The status of a job, for tests of the commands that show it."""

from __future__ import annotations

from seamark._protocol.messages import JobStatus


def job_status(state: str, *, running_for: float = 0.0, iteration: int = 0) -> JobStatus:
    return JobStatus(
        request=1,
        job="job",
        state=state,  # type: ignore[arg-type]
        generation=0,
        iteration=iteration,
        alive=0,
        world_size=2,
        restarts=0,
        process_restarts=0,
        step=0,
        pids={},
        sentence="",
        notice="",
        result="",
        log_tail=[],
        incidents=0,
        running_for=running_for,
    )
