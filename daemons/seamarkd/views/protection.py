"""Describes how much work a fault would cost a job now, and the warnings about a running job."""

from __future__ import annotations

import time
from itertools import compress

from seamark._base.shortening import size_in_words
from seamark._base.urls import is_url
from seamark._protocol.messages import IN_MEMORY, ON_DISK, ON_OTHER_HOST, SILENT_HOST, JobStatus, Protection, Wait
from seamarkd.common.counts import counted
from seamarkd.views.checks import difference_of
from seamarkd.views.pace import describe_slowness, has_changed, step_time
from seamarkd.views.text import duration, time_of_day

PLACES = {IN_MEMORY: "in memory", ON_OTHER_HOST: "on another host", ON_DISK: "on the disk"}


def fault_cost(job: JobStatus) -> str:
    """Returns the work that a rank failure would repeat, such as ``3 steps``, or an empty string if unknown."""
    if job.protection is None or job.protection.repeats < 0:
        return ""
    steps = job.protection.repeats
    return f"{steps or 'no'} {'steps' if steps > 1 else 'step'}"


def protection_facts(job: JobStatus) -> list[tuple[str, str]]:
    """Returns (label, text) pairs on where a job's latest steps are saved and what snapshots cost.

    Returns an empty list for a job that only processes data shards, which have their own table.
    """
    found = job.protection
    if found is None or (job.datasets and not found.kept):
        return []
    has_snapshots = job.tracked or IN_MEMORY in found.kept
    places = [*compress([IN_MEMORY, ON_OTHER_HOST], [has_snapshots, found.wants_copies]), ON_DISK]
    names = PLACES | ({ON_DISK: "in the bucket"} if is_url(found.directory) else {})
    facts = [(names[place], _kept(found, place)) for place in places if has_snapshots or place in found.kept]
    if found.next_save >= 0:
        facts.append(("next save", f"in {duration(found.next_save)}" if found.next_save else "due"))
    if found.host_loss >= 0 and found.directory:
        is_safe = is_url(found.directory) or ON_OTHER_HOST in found.kept or ON_DISK not in found.kept
        risk = "" if is_safe else ", or everything if the checkpoints are on its disk"
        facts.append(("a lost machine costs", counted(found.host_loss, "step") + risk))
    if not has_snapshots:
        facts.insert(0, ("snapshots", "none"))
    elif found.seconds:
        facts.append(("snapshots", f"{step_time(found.seconds)} each, {100 * found.share:.1f} % of the time"))
    if found.memory_bytes:
        state, memory = size_in_words(found.state_bytes), size_in_words(found.memory_bytes)
        facts.append(("host memory", f"{memory}, for a state of {state}"))
    spare = f"{found.spare} {'is warm' if found.is_spare_warm else 'is still importing'}" if found.spare else "none"
    return [*facts, ("spare node", spare)]


def _kept(found: Protection, place: str) -> str:
    if (kept := found.kept.get(place)) is None:
        return "none known"
    return f"step {kept.step}" + (f", {duration(kept.age)} ago" if kept.age >= 0 else "")


def describe_protection(job: JobStatus) -> str:
    """Joins ``fault_cost`` and ``protection_facts`` into one line. Returns an empty string for a job without ranks."""
    cost = [f"a failure now repeats {steps}"] if (steps := fault_cost(job)) else []
    return " · ".join([*cost, *(f"{name}: {text}" for name, text in protection_facts(job))])


def describe_wait(wait: Wait, now: float) -> str:
    """Says whom a job waits for, where, and until when. ``now`` is the Unix time."""
    since = duration(wait.waited_for)
    what = f"{wait.text} for {since}" if wait.kind == SILENT_HOST else f"no progress for {since}: {wait.text}"
    if wait.restarts_in < 0:
        return f"{what}. Seamark waits without a limit"
    until = f"{time_of_day(now + wait.restarts_in)} ({duration(wait.restarts_in)} more; {wait.setting} sets the limit)"
    return f"{what}. Seamark waits until {until}, and then restarts the job"


def warnings(job: JobStatus) -> dict[str, str]:
    """Returns the warnings about a running job. Each key stays the same when the numbers in its text change."""
    found = {"differs": difference} if (difference := difference_of(job)) else {}
    if job.protection is not None and job.protection.dropped:
        found[job.protection.dropped] = job.protection.dropped
    if job.wait is not None:
        found[job.wait.kind] = describe_wait(job.wait, time.time())
    elif job.still_for:
        found["still"] = f"stalled: no step for {duration(job.still_for)}"
    if job.slowness is not None and has_changed(job.slowness):
        found["slow"] = describe_slowness(job.slowness)
    return found
