"""Shortens the queue of effects that wait for a database commit, so that it stays bounded while the disk is full.

Changes are merged to the latest state of each job and each shard. Of repeated answers and orders, only the latest is
kept. So the queue grows with the number of real changes, not with the number of requests.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from seamark._protocol.messages import (
    Acknowledged,
    DrainNode,
    JobStatus,
    PrepareJob,
    Roster,
    ShardAnswer,
    SnapshotRequest,
    StoreLost,
    Welcome,
)
from seamarkd.common.effects import Send
from seamarkd.coordinator.model.effects import (
    DeleteJob,
    Effect,
    LoadPreviousRun,
    NotifyFollowers,
    Persist,
    ToLighthouse,
)
from seamarkd.coordinator.shards.records import ShardChanges

MAX_ANSWERS = 10_000
"""Maximum number of queued answers to requests that peers retry. The oldest are dropped first."""
LATEST = (DrainNode, JobStatus, PrepareJob, Roster, ShardAnswer, SnapshotRequest, StoreLost, Welcome)
"""Message types for which only the latest message per peer and job needs to be sent."""
REPEATED_REQUESTS = (Acknowledged, JobStatus, ShardAnswer)
"""Answers to requests that the peer repeats."""

Change = Persist | DeleteJob | ShardChanges
type Outgoing = Send | ToLighthouse | NotifyFollowers | LoadPreviousRun


def merge_changes(changes: Iterable[Change]) -> tuple[list[Persist | DeleteJob], list[ShardChanges]]:
    """Merges changes to one of each kind for each job."""
    jobs: dict[str, Persist | DeleteJob] = {}
    records: dict[str, ShardChanges] = {}
    for change in changes:
        if isinstance(change, ShardChanges):
            before = records.get(change.job)
            records[change.job] = change if before is None else before.followed_by(change)
            continue
        name = change.job if isinstance(change, DeleteJob) else change.record.spec.name
        earlier = jobs.pop(name, None)
        if isinstance(change, DeleteJob) or change.fresh:
            # Drops the changes of the previous job of this name.
            records.pop(name, None)
        elif isinstance(earlier, Persist):
            incidents = {incident.number: incident for incident in (*earlier.incidents, *change.incidents)}
            change = Persist(change.record, tuple(incidents.values()), earlier.fresh, earlier.kept)
        jobs[name] = change
    return list(jobs.values()), list(records.values())


def can_wait(batch: Iterable[Persist | DeleteJob], records: Collection[ShardChanges]) -> bool:
    """Returns whether a standalone job may go on before these changes are durable.

    Only its shards, and the copies of ``--books``, matter to a later job.
    """
    return not records and not any(isinstance(change, Persist) and change.record.books for change in batch)


def shorten(effects: Iterable[Effect]) -> list[Effect]:
    """Returns the merged changes, followed by the messages that are still needed."""
    changes: list[Change] = []
    kept: dict[object, Outgoing] = {}
    for effect in effects:
        if isinstance(effect, Change):
            changes.append(effect)
            continue
        key = _key(effect)
        kept.pop(key, None)
        kept[key] = effect
    batch, records = merge_changes(changes)
    return [*batch, *records, *_without_oldest_answers(list(kept.values()))]


def _key(effect: Outgoing) -> object:
    """Returns the deduplication key of an effect. If two effects share a key, only the later one is needed."""
    if isinstance(effect, NotifyFollowers):
        return effect.job
    message = effect.message
    request = -1 if isinstance(message, LATEST) else getattr(message, "request", -1)
    about = (getattr(message, "job", ""), getattr(message, "consumer", ""), getattr(message, "node", ""))
    return (effect.to if isinstance(effect, Send | LoadPreviousRun) else None, type(message), *about, request)


def _without_oldest_answers(kept: list[Outgoing]) -> list[Outgoing]:
    answers = [effect for effect in kept if isinstance(effect, Send) and isinstance(effect.message, REPEATED_REQUESTS)]
    dropped = {id(answer) for answer in answers[:-MAX_ANSWERS]}
    return [effect for effect in kept if id(effect) not in dropped]
