"""The three restart policies: what happens to a job when a worker or a node fails, comes or finishes.

Pure: ``decide`` maps an event and the job's health to a verdict, which ``failures.py`` and ``lifecycle.py`` carry out.
The terms are those of torchrun and nvidia-resiliency-ext: a *worker group* is the workers of a node (or each rank
alone, with ``--worker-group rank``), MIN and MAX are ``--nnodes MIN:MAX``. ``decide`` is not asked about a worker that
its agent has replaced, as usual under replace. A node that can't reach the others of its job counts as lost.

====================  =================  ==============================  ==============================================
event                 any-failed         min-healthy                     replace
====================  =================  ==============================  ==============================================
a worker failed       restart all        go on with MIN healthy groups,  its agent could not replace it: restart all
                                         else restart all
a node is lost        restart all        as for a failed worker          fill its slots; restart all if no rank runs
                                                                         in the wrapper
the rank assignment   go on; fail if     as for a failed worker          go on; fail if too few are left
discarded a rank      too few are left
a node is new         below MAX: grow    go on                           below MAX: fill its slots
no worker runs        succeed            succeed if MIN groups finished  succeed; wait for a node if slots below MIN
                                                                         are lost
====================  =================  ==============================  ==============================================

To add a policy:

1. Add its name to ``Policy`` in ``messages/jobs.py``, to the help of ``--restart-policy``, and to the manual.
2. Add its function here, and its table to ``test_policy.py``. mypy fails until ``decide`` has its case.
3. Look at the other places that compare a policy. Only under replace do agents replace workers on their own
   (``_may_replace``), and does the lighthouse wait for another node (``replaces_nodes``).
"""

from __future__ import annotations

from typing import Literal, assert_never

from msgspec import Struct

from seamark._protocol.messages import Policy

PolicyEvent = Literal["worker-failed", "worker-discarded", "worker-finished", "node-lost", "node-new"]
Verdict = Literal["go-on", "fill", "grow", "restart", "succeed", "fail"]
"""What a restart policy decides to do with a job.

``restart`` and ``grow`` restart all workers, and only ``restart`` is charged to ``--max-restarts``. ``grow`` occurs
only for ``node-new``. For that event, all verdicts except ``fill`` and ``grow`` mean ``go-on``.
"""


class JobHealth(Struct, frozen=True):
    """The state of a job after the event. Groups are worker groups."""

    policy: Policy
    wrapped: bool
    """Some worker uses ``seamark.Wrapper``, so that the other workers can restart in process."""
    groups_needed: int
    groups_healthy: int
    """Groups in which every worker runs or has finished."""
    groups_finished: int
    workers_running: int
    slots_missing: int
    """Ranks without a slot, up to MAX."""


def decide(event: PolicyEvent, health: JobHealth) -> Verdict:
    """The policy's verdict on an event."""
    match health.policy:
        case "any-failed":
            return _any_failed(event, health)
        case "min-healthy":
            return _min_healthy(event, health)
        case "replace":
            return _replace(event, health)
    assert_never(health.policy)


def _any_failed(event: PolicyEvent, health: JobHealth) -> Verdict:
    if event in ("worker-failed", "node-lost"):
        return "restart"
    if event == "node-new":
        # A new node near the end of the job does not restart ranks that have finished.
        return "grow" if health.slots_missing and not health.groups_finished else "go-on"
    if event == "worker-discarded" and health.groups_healthy < health.groups_needed:
        return "fail"
    return "go-on" if health.workers_running else "succeed"


def _replace(event: PolicyEvent, health: JobHealth) -> Verdict:
    too_few = health.groups_healthy < health.groups_needed
    if event == "worker-failed":
        return "restart"
    if event == "node-lost":
        return "fill" if health.wrapped and health.workers_running else "restart"
    if event == "node-new":
        needed = too_few or not health.groups_finished
        return "fill" if health.slots_missing and health.wrapped and needed else "go-on"
    if event == "worker-discarded" and too_few:
        return "fail"
    # Ranks that were lost with their node and have no slot yet have not finished.
    return "go-on" if health.workers_running or (health.slots_missing and too_few) else "succeed"


def _min_healthy(event: PolicyEvent, health: JobHealth) -> Verdict:
    if event == "node-new":
        return "go-on"
    if health.groups_healthy < health.groups_needed:
        return "restart"
    # If no worker runs, the healthy groups have finished.
    return "go-on" if health.workers_running else "succeed"
