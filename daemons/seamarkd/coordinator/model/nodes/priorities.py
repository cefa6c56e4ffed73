"""Which jobs are paused to make room for one with a higher priority. Pure rules.

A pause is the stop that a shutdown uses: the ranks save and exit, and the job goes back into the queue.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from itertools import chain, combinations, islice
from typing import NamedTuple

from seamark._base.environment import COMMAND
from seamark._base.job_settings import SAVE_TIMEOUT
from seamark._base.urls import is_url
from seamark._protocol.messages import NOT_PROTECTED
from seamarkd.coordinator.model.cluster import Cluster
from seamarkd.coordinator.model.jobs.job import Job, demand, slots_by_node
from seamarkd.coordinator.model.jobs.parts import Pause
from seamarkd.coordinator.model.nodes.links import Link, connected
from seamarkd.coordinator.model.nodes.queue import free_in_turn
from seamarkd.coordinator.model.training.saves import unsaved

MOST_SETS = 5_000
"""The number of sets of jobs that `choose` tries one by one. These are all sets of 12 jobs."""
STEPS_TO_STOP = 3
"""The steps that ranks may need to agree on their last one."""


class Holder(NamedTuple):
    """A job that could be paused. ``slots`` are those that this would free, by node."""

    name: str
    priority: int
    slots: Mapping[str, int]
    state_bytes: int = 0


def to_pause(cluster: Cluster, now: float, urgent: Job) -> list[Job]:
    """Returns the jobs to pause now for a waiting job; none if that is needless, or would not let it start."""
    lower = [job for job in cluster.jobs.values() if job.spec.priority < urgent.spec.priority]
    willing = [job for job in lower if loses_no_step(cluster, now, job)]
    # A node with room may not have found this coordinator yet.
    if not willing or now < cluster.settles_at:
        return []
    free = cluster.free(now, urgent)
    in_turn, _ = free_in_turn(cluster, now, urgent, {node: cluster.nodes[node].slots for node in free})
    is_one_host = cluster.is_one_host

    def on_its_nodes(slots: Mapping[str, int]) -> Mapping[str, int]:
        return dict.fromkeys(in_turn, sum(slots.values())) if is_one_host else slots

    if COMMAND in urgent.spec.env:
        used = on_its_nodes(cluster.used_slots())
        lacks = Counter({node: used.get(node, 0) for node in in_turn})
    else:
        lacks = Counter({node: urgent.spec.nproc_per_node - free[node] for node in in_turn})
    for job in cluster.jobs.values():
        if job.state == "STOPPING":
            lacks.subtract(on_its_nodes(cluster.slots_of(job)))
    holders = [
        Holder(job.spec.name, job.spec.priority, on_its_nodes(cluster.slots_of(job)), job.protection.state_bytes)
        # Of equal jobs, the youngest is paused.
        for job in sorted(willing, key=lambda job: -job.origin.submitted_at)
    ]
    chosen = choose({node: lacks[node] for node in in_turn}, demand(urgent, free).min_nodes, holders, cluster.links)
    return [cluster.jobs[holder.name] for holder in chosen]


def loses_no_step(cluster: Cluster, now: float, job: Job) -> bool:
    """Whether a job would save its last finished step if it was stopped now, and would resume from exactly there."""
    if job.state != "RUNNING" or not job.saves.trainings:
        return False
    directory, training = next(reversed(job.saves.trainings.items()))
    is_unprotected = any(note.code == NOT_PROTECTED for note in job.texts.coded_notes)
    if not directory or training.may_fall or is_unprotected or unsaved(job.saves.disks):
        return False
    is_stepping = any(job.steps.by_member.values()) and job.protection.longest_gap > 0
    is_waiting = job.protection.is_between_loops or job.waits.shown or job.quorum.waiting_since >= 0
    has_all_ranks = not (job.ranks.finished or job.ranks.failed or job.waits.silent_since)
    has_all_nodes = all(cluster.beats(now, node) for node in slots_by_node(job)) and not cluster.drains(job)
    return is_stepping and not is_waiting and has_all_ranks and has_all_nodes


def pause_of(job: Job, urgent: Job) -> Pause:
    """Returns the terms on which a job is paused."""
    # A step, or an evaluation before it, may take longer than the time to save.
    grace = SAVE_TIMEOUT.read_or_default(job.spec.env) + STEPS_TO_STOP * job.protection.longest_gap
    # Nothing proves that other hosts see the same files in a directory.
    is_in_bucket = all(map(is_url, job.saves.trainings))
    return Pause(urgent.spec.name, grace, () if is_in_bucket else tuple(slots_by_node(job)))


def choose(
    lacks: Mapping[str, int], nodes: int, holders: Sequence[Holder], links: Collection[Link] = ()
) -> Sequence[Holder]:
    """Returns the jobs whose slots make room; none if there is room already, or if all of them are too few.

    No job is taken while lower ones are enough, because it would pause those in turn. Then the fewest jobs count, and
    then the cheapest. If there are too many sets to try, a better one may exist, but each job of the result is needed.

    Args:
        lacks: by node that the urgent job may use, how many more slots it needs there.
        nodes: the number of nodes that it needs.
        holders: the jobs that could be paused. Of equal ones, the first is taken.
        links: pairs of nodes that can't reach each other.
    """
    ready = [node for node, count in lacks.items() if count <= 0]

    def makes_room(jobs: Sequence[Holder]) -> bool:
        freed: Counter[str] = Counter()
        for job in jobs:
            freed.update(job.slots)
        gained = [node for node, count in freed.items() if 0 < lacks.get(node, 0) <= count]
        return len(connected([*ready, *gained], links)) >= nodes

    useful = [job for job in holders if any(lacks.get(node, 0) > 0 for node in job.slots)]
    if makes_room([]) or not makes_room(useful):
        return []
    levels = sorted({job.priority for job in useful})
    allowed = next(filter(makes_room, ([job for job in useful if job.priority <= level] for level in levels)))
    by_node = defaultdict(list)
    for job in allowed:
        for node in job.slots:
            by_node[node].append(job)
    smallest_first = chain.from_iterable(combinations(allowed, count + 1) for count in range(len(allowed)))
    tried = filter(makes_room, islice(smallest_first, MOST_SETS))
    trimmed = (_without_needless(jobs, makes_room) for jobs in filter(makes_room, [allowed, *by_node.values()]))
    return min(chain(tried, trimmed), key=_cost)


def _without_needless(jobs: Sequence[Holder], makes_room: Callable[[Sequence[Holder]], bool]) -> Sequence[Holder]:
    """Leaves out each job that the others can do without. The small ones go first, so that few remain."""
    best_first = sorted(jobs, key=lambda job: (-sum(job.slots.values()), job.priority, job.state_bytes))
    for job in reversed(best_first):
        others = [other for other in jobs if other is not job]
        if makes_room(others):
            jobs = others
    return jobs


def _cost(jobs: Sequence[Holder]) -> tuple[int, int, int, int]:
    """Orders sets of jobs by their number, their priorities, the slots that stand still, and the bytes to save."""
    slots = sum(sum(job.slots.values()) for job in jobs)
    return len(jobs), sum(job.priority for job in jobs), slots, sum(job.state_bytes for job in jobs)
