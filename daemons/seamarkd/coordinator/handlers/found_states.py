"""Takes what a job's command has found in the checkpoint directory before the ranks have looked there."""

from __future__ import annotations

from seamark._base.environment import AUTO_RESUME, CHECKPOINT_DIR
from seamark._protocol.messages import FoundStates, JobSpec
from seamarkd.common.jobs import ENDED
from seamarkd.coordinator.model.effects import Effect, persist
from seamarkd.coordinator.model.jobs.job import Job
from seamarkd.coordinator.model.training.saves import take_found


def place_to_read(spec: JobSpec) -> str:
    """Returns the words for the place that the job's command reads; empty if only the script knows one."""
    directory = spec.checkpoint_dir or spec.env.get(CHECKPOINT_DIR, "")
    return directory or ("the run" if AUTO_RESUME in spec.env else "")


def states_found(job: Job, found: FoundStates | None) -> list[Effect]:
    """Records the states that earlier jobs have left. Each host's command may report them, and the first counts."""
    if found is None or not job.saves.unread or job.state in ENDED:
        return []
    job.saves.unread = ""
    take_found(job.saves.disks, found)
    return [persist(job)]
