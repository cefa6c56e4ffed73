"""The sentences about a job's success, and about a policy that does not apply to it. This module is pure."""

from __future__ import annotations

from seamark._base.environment import AUTO_RESUME, COMMAND
from seamarkd.common.counts import counted
from seamarkd.coordinator.model.jobs.job import Job


def success(job: Job) -> str:
    """The result of a successful job for users: how many ranks completed, and how many did not."""
    finished, width = len(job.ranks.finished - job.ranks.discarded), max(job.places.most_ranks, len(job.slots))
    if finished != width:
        text = f"{finished} of {counted(width, 'rank')} completed"
    elif COMMAND in job.spec.env:
        text = "its command has completed" + (f" on all {width} nodes" if width > 1 else "")
    else:
        text = "its rank has completed" if width == 1 else f"all {width} ranks completed"
    discarded, lost = len(job.ranks.discarded), width - finished - len(job.ranks.discarded)
    for count, fate in ((discarded, "discarded by its rank assignment"), (lost, "lost and had no replacement")):
        text += f", {count} {'was' if count == 1 else 'were'} {fate}" if count else ""
    report = job.shards.summary() if job.shards is not None else ""
    return f"{text}; {report}" if report else text


def unwrapped(job: Job) -> str:
    """Tells the user why policy ``replace`` restarts all ranks; empty if the script expects that, or is wrapped."""
    if (
        job.script.wrapped
        or job.script.tracked
        or job.spec.policy != "replace"
        or {AUTO_RESUME, COMMAND} & job.spec.env.keys()
    ):
        return ""
    return (
        "no rank used seamark.Wrapper before the failure, and only a wrapped function can restart in process: all "
        "ranks are restarted, as with --restart-policy any-failed"
    )
