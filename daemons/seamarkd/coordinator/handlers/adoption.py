"""Pure rules that decide what happens to each job after the coordinator is restored from a backup.

Jobs may have ended or started since the backup, so the nodes are the authority on what is running. A job is adopted
only if all their reports agree. Otherwise it is left unmanaged, because a wrong roster would kill its ranks.
"""

from __future__ import annotations

from collections.abc import Set
from typing import Literal, NamedTuple

from msgspec import Struct, field
from msgspec.structs import replace

from seamark._base.shortening import listed
from seamark._protocol.messages import OTHER_END, Incident, Roster
from seamarkd.coordinator.model.jobs.record import JobRecord, without_environment
from seamarkd.coordinator.shards.records import SavedShards

SETTLE_TIME = 10.0
"""Seconds that all nodes have to find a restored coordinator. Before that, it takes over no job."""
PATIENCE = 30.0
"""Seconds after which a job that runs is taken over without the nodes that are still missing."""
ABSENCE_PATIENCE = 300.0
"""Seconds after which a job that no node has reported counts as ended, even if some nodes have not answered."""
ENDED_UNSEEN = "no node has it any more"
"""Prefix of the result of a job whose end is not recorded in the backup."""


class OpenJob(Struct):
    """A job that a restored coordinator has not decided on yet, or has left unmanaged.

    ``record``, ``incidents`` and ``shards`` come from the backup, if it contains the job.
    """

    since: float
    record: JobRecord | None = None
    incidents: list[Incident] = field(default_factory=list)
    shards: SavedShards | None = None
    rosters: dict[str, Roster] = field(default_factory=dict)
    """The roster that each node's agent has reported."""
    user: str = ""
    left_alone: str = ""
    """Why the coordinator does not control this job."""


class Decision(NamedTuple):
    """The decision about a job after a restore, with its reason as a sentence fragment."""

    kind: Literal["wait", "adopt", "ended", "leave"]
    why: str = ""


def newest_roster(job: OpenJob) -> Roster | None:
    """The latest roster that a node has; None if no node has one.

    If no node has the whole of it, the result has the slots of those that have told their parts.
    """
    newest = max(job.rosters.values(), key=_age, default=None)
    if newest is None or newest.is_whole:
        return newest
    slots = [slot for roster in job.rosters.values() if _age(roster) == _age(newest) for slot in roster.slots]
    return replace(newest, slots=sorted(slots, key=lambda slot: slot.rank))


def _age(roster: Roster) -> tuple[int, int, bool]:
    """Sorts later rosters last, and a whole roster after its parts."""
    return roster.generation, roster.placement, roster.is_whole


def decide(job: OpenJob, heard: Set[str], waited: float) -> Decision:
    """Decides whether to adopt the job, mark it as ended, leave it unmanaged, or wait for more reports.

    Args:
        job: what the copy and the nodes say about it.
        heard: the nodes that have reported all their jobs.
        waited: seconds since the coordinator began to ask, or since the first node reported the job if that was later.
    """
    if waited < SETTLE_TIME:
        return Decision("wait", "asks the nodes whether the job is still running")
    newest = newest_roster(job)
    missing = sorted(_nodes_of(newest, job.record) - heard)
    runs = bool(present_members(job))
    if (missing or not heard) and waited < (PATIENCE if runs else ABSENCE_PATIENCE):
        hint = "" if runs else ". If that can't happen, cancel the job and submit it again"
        return Decision("wait", f"waits to hear from {listed(missing) or 'the nodes'}{hint}")
    if newest is not None and not newest.is_whole:
        if waited < (PATIENCE if runs else ABSENCE_PATIENCE):
            return Decision("wait", "waits to hear from a node that knows where all ranks are")
        if runs:
            return Decision("leave", "no node that knows where all ranks are has answered")
    if not runs:
        return Decision("ended", f", and {listed(missing)} did not answer" if missing else "")
    assert newest is not None  # ranks run, so a node has told its roster
    if any(
        (roster.submission, roster.generation) != (newest.submission, newest.generation)
        for roster in job.rosters.values()
    ):
        return Decision("leave", f"{listed(sorted(job.rosters))} disagree on the job's submission or generation")
    places = {slot.member: slot.node for slot in newest.slots}
    if any(places.get(member) != node for node, roster in job.rosters.items() for member in roster.present):
        return Decision("leave", f"some of its ranks run on other nodes than {listed(sorted(job.rosters))} agree on")
    if any(roster.spec != newest.spec for roster in job.rosters.values()):
        return Decision("leave", f"{listed(sorted(job.rosters))} disagree on the job's command or options")
    if newest.policy == "min-healthy" and _gone(job, newest):
        return Decision("leave", "it is not known which of its ranks have finished and which have failed")
    return Decision("adopt")


def _nodes_of(newest: Roster | None, record: JobRecord | None) -> set[str]:
    if newest is not None:
        return {slot.node for slot in newest.slots} | {newest.store_node} - {""}
    return {slot.node for slot in record.slots} | {record.store_node} - {""} if record is not None else set()


def _gone(job: OpenJob, newest: Roster) -> list[str]:
    """Members without a worker on a node that knows the job. They have ended, and were not replaced."""
    present = present_members(job)
    return [slot.member for slot in newest.slots if slot.node in job.rosters and slot.member not in present]


def present_members(job: OpenJob) -> set[str]:
    """Returns the members that have a running worker, according to the nodes' reports."""
    return {member for roster in job.rosters.values() for member in roster.present}


def assigned_gpus(job: OpenJob) -> dict[str, list[str]]:
    """Returns the job's GPUs by node. Most nodes of a large job know only their own."""
    known = newest_roster(job) or job.record
    told = {node: roster.gpus[node] for node, roster in job.rosters.items() if node in roster.gpus}
    return (known.gpus if known is not None else {}) | told


def adopted(job: OpenJob, now: float) -> JobRecord:
    """Builds the record under which the coordinator adopts a job.

    A rank that exited without a replacement counts as finished. If the backup contains the job, its command comes from
    the backup. Any other job is restricted to the nodes that reported it, because a node's key does not authorize
    starting programs on other nodes.
    """
    newest = newest_roster(job)
    if newest is None:
        assert job.record is not None
        return replace(job.record, unconfirmed=False)
    known = job.record if job.record is not None and job.record.submission == newest.submission else None
    if known is None:
        known = JobRecord(
            spec=newest.spec,
            state="RUNNING",
            generation=newest.generation,
            iteration=newest.base_iteration,
            restarts=0,
            process_restarts=0,
            result="",
            slots=[],
            store=newest.store,
            master_addr="",
            master_port=0,
            log_tail=[],
            submission=newest.submission,
            submitted_at=now,
            # Restarts that the old coordinator had charged.
            spent=[now] * max(0, newest.spec.max_restarts - newest.allowance),
            user=job.user,
            only_on=sorted(job.rosters),
        )
    same_processes = known.generation == newest.generation
    return replace(
        known,
        state="RUNNING",
        outcome="FAILED",
        result="",
        provisional_result="",
        generation=newest.generation,
        placement=newest.placement,
        started_placement=newest.started_placement,
        iteration=max(known.iteration, newest.base_iteration),
        slots=newest.slots,
        gpus=assigned_gpus(job),
        store=newest.store,
        store_node=newest.store_node,
        master_addr=newest.master_addr,
        master_port=newest.master_port,
        most_ranks=max(known.most_ranks if same_processes else 0, len(newest.slots)),
        finished=_gone(job, newest),
        discarded=known.discarded if same_processes else [],
        failed=known.failed if same_processes else [],
        state_text=newest.state or known.state_text,
        former_nodes=sorted(set(known.former_nodes) - {slot.node for slot in newest.slots}),
        unconfirmed=False,
    )


def ended_unseen(record: JobRecord, why: str, now: float, leftovers: Set[str]) -> JobRecord:
    """Builds the final record of a job that no node is running.

    ``leftovers`` are nodes that may still have its fork server or TCPStore.
    """
    what = (
        "the coordinator was restored from a backup in which the job was still queued; it may have run since"
        if record.state == "PENDING"
        else "the coordinator was restored from a backup; the job ended after that backup, or was lost with its nodes"
    )
    result = f"{ENDED_UNSEEN}{why}: {what}. If it has not done its work, submit it again"
    return replace(
        record,
        spec=without_environment(record.spec),
        state="FAILED",
        outcome="FAILED",
        result=result,
        end_code=OTHER_END,
        has_ended_unseen=True,
        ended_at=now,
        slots=[],
        former_nodes=sorted(leftovers),
        # Its directory may have newer records than the copy.
        books="",
        unconfirmed=False,
    )
