"""The three restart policies as a table: the verdict for each event in each state of a job."""

from __future__ import annotations

import itertools
from typing import Any, get_args

import pytest

from seamark._protocol.messages import Policy
from seamarkd.coordinator.model.failures.policy import JobHealth, PolicyEvent, Verdict, decide

LEAST = 2


def job_health(policy: Policy, **changes: Any) -> JobHealth:
    return JobHealth(**({"policy": policy, "wrapped": True, "groups_needed": LEAST, "groups_finished": 0} | changes))


# MIN 2 of 3 groups: all well; one lost; just MIN; below it, of whom some run; nobody runs, MIN or fewer are well.
STANDINGS: dict[str, dict[str, Any]] = {
    "all well": {"groups_healthy": 3, "workers_running": 3},
    "at the minimum": {"groups_healthy": 2, "workers_running": 2},
    "below it": {"groups_healthy": 1, "workers_running": 1},
    "below it, others of lost groups run": {"groups_healthy": 0, "workers_running": 2},
    "nobody runs, enough finished": {"groups_healthy": 2, "workers_running": 0, "groups_finished": 2},
    "nobody runs, too few finished": {"groups_healthy": 1, "workers_running": 0, "groups_finished": 1},
    "some finished, some run": {"groups_healthy": 2, "workers_running": 1, "groups_finished": 1},
}
G, R, S, F, P, N = "go-on", "restart", "succeed", "fail", "fill", "grow"
# In the order of STANDINGS.
TABLE: dict[tuple[str, str], list[str]] = {
    ("any-failed", "worker-failed"): [R, R, R, R, R, R, R],
    ("any-failed", "worker-discarded"): [G, G, F, F, S, F, G],
    ("any-failed", "worker-finished"): [G, G, G, G, S, S, G],
    ("any-failed", "node-lost"): [R, R, R, R, R, R, R],
    ("any-failed", "node-new"): [N, N, N, N, G, G, G],
    ("min-healthy", "worker-failed"): [G, G, R, R, S, R, G],
    ("min-healthy", "worker-discarded"): [G, G, R, R, S, R, G],
    ("min-healthy", "worker-finished"): [G, G, R, R, S, R, G],
    ("min-healthy", "node-lost"): [G, G, R, R, S, R, G],
    ("min-healthy", "node-new"): [G, G, G, G, G, G, G],
    ("replace", "worker-failed"): [R, R, R, R, R, R, R],
    ("replace", "worker-discarded"): [G, G, F, F, S, F, G],
    ("replace", "worker-finished"): [G, G, G, G, S, G, G],
    ("replace", "node-lost"): [P, P, P, P, R, R, P],
    ("replace", "node-new"): [P, P, P, P, G, P, G],
}


def test_the_table_covers_all_policies_events_and_verdicts() -> None:
    assert set(TABLE) == set(itertools.product(get_args(Policy), get_args(PolicyEvent)))
    assert {verdict for row in TABLE.values() for verdict in row} == set(get_args(Verdict))


@pytest.mark.parametrize(
    ("policy", "happening", "name", "verdict"),
    [
        (policy, happening, name, verdict)
        for (policy, happening), row in TABLE.items()
        for name, verdict in zip(STANDINGS, row, strict=True)
    ],
)
def test_each_event_in_each_job_state_gives_the_verdict_of_the_table(
    policy: Policy, happening: PolicyEvent, name: str, verdict: Verdict
) -> None:
    assert decide(happening, job_health(policy, slots_missing=1, **STANDINGS[name])) == verdict


@pytest.mark.parametrize("name", STANDINGS)
def test_without_a_wrapper_a_lost_node_restarts_the_job_and_a_new_node_is_not_used(name: str) -> None:
    assert decide("node-lost", job_health("replace", wrapped=False, slots_missing=1, **STANDINGS[name])) == "restart"
    assert decide("node-new", job_health("replace", wrapped=False, slots_missing=1, **STANDINGS[name])) == "go-on"


@pytest.mark.parametrize("policy", get_args(Policy))
@pytest.mark.parametrize("name", STANDINGS)
def test_a_full_job_takes_no_new_node(policy: Policy, name: str) -> None:
    assert decide("node-new", job_health(policy, slots_missing=0, **STANDINGS[name])) == "go-on"
