"""Under each policy and with random failures, every view shows what has really happened to the processes.

What has happened is read from the simulated processes alone: which have stayed, which are new, and which are missing.
"""

from __future__ import annotations

import io
import re
from collections import Counter

import pytest
from rich.console import Console
from worlds.cluster import JOB, Cluster

from seamark._protocol.codec import decode, encode
from seamark._protocol.messages import ALL_RESTARTED, CONTINUED_WITHOUT, ENDED_THE_JOB, REPAIRED, REPLACED, RESTARTS
from seamarkd.cli.run.job_end import exit_code
from seamarkd.cli.run.progress import Recoveries, progress_line, result_line
from seamarkd.cli.show import status_tables
from seamarkd.cli.show.history import History
from seamarkd.cli.show.why_output import show_incidents
from seamarkd.coordinator.measures import measure
from seamarkd.views.failures import OUTCOME_WORDS
from seamarkd.views.status import assess
from seamarkd.web.job_view import job_view
from seamarkd.web.recent_faults import RecentFaults
from support.job_specs import NO_HOST_WAIT
from support.proofs import seeds

ANY = {ALL_RESTARTED, ENDED_THE_JOB}
JOBS = {
    "any-failed": (False, {"policy": "any-failed"}, ANY),
    "replace": (False, {"policy": "replace"}, ANY),
    "replace, wrapped": (True, {"policy": "replace"}, {REPAIRED, REPLACED, ENDED_THE_JOB}),
    "replace, independent": (False, {"policy": "replace", "independent": True}, {REPLACED, ENDED_THE_JOB}),
    "min-healthy": (False, {"policy": "min-healthy"}, {CONTINUED_WITHOUT, *ANY}),
    "min-healthy, wrapped": (True, {"policy": "min-healthy"}, {REPAIRED, CONTINUED_WITHOUT, *ANY}),
}
"""Whether the script is wrapped, the job's options, and the outcomes that its seeds have to reach."""
SETTLED = 40.0


def living(cluster: Cluster) -> dict[str, str]:
    return {worker.member: worker.incarnation for worker in cluster.workers() if worker.alive}


def what_happened(before: dict[str, str], after: dict[str, str]) -> str:
    if not after:
        return ENDED_THE_JOB
    if before == after:
        return REPAIRED
    if not before.items() & after.items():
        return ALL_RESTARTED
    return REPLACED if before.keys() <= after.keys() else CONTINUED_WITHOUT


def strike(cluster: Cluster) -> None:
    """Kills a rank, lets one exit or raise, or takes away a host, as long as two others are left."""
    chance = cluster.chance
    worker = chance.choice([worker for worker in cluster.workers() if worker.alive])
    ways = [lambda: worker.end(-9), lambda: worker.end(chance.choice([1, 7]))]
    if cluster.is_wrapped:
        ways.append(worker.fail)
    if sum(not host.away for host in cluster.hosts.values()) > 2:
        ways.append(worker.host.crash)
    chance.choice(ways)()


def simulate(seed: int, is_wrapped: bool, options: dict) -> tuple[Cluster, list[str], Counter]:
    """Returns the cluster after its job has ended, the outcome of each failure, and the metric of the outcomes."""
    cluster = Cluster(seed, hosts=3)
    chance = cluster.chance
    cluster.is_wrapped = is_wrapped
    cluster.run(1.0)
    cluster.submit(max_restarts=chance.choice([0, 1, 2, 30]), min_nodes=1, env=NO_HOST_WAIT, **options)
    cluster.run(5.0)
    happened, metric = [], Counter()
    for _ in range(chance.randint(1, 4)):
        before = living(cluster)
        if not before:
            break
        strike(cluster)
        cluster.run(SETTLED)
        happened.append(what_happened(before, living(cluster)))
        if chance.random() < 0.3:
            metric += outcomes_metric(cluster)
            cluster.coordinator.kill()
            cluster.run(15.0)
    cluster.completing = True
    for worker in cluster.workers():
        worker.complete() if is_wrapped else worker.end(0)
    cluster.run(SETTLED)
    return cluster, happened, metric + outcomes_metric(cluster)


def outcomes_metric(cluster: Cluster) -> Counter:
    values = measure(cluster.coordinator.core, cluster.coordinator.clock)
    assert values["seamark_restarts_total"]["processes"] == values["seamark_incidents_total"]["all_restarted"]
    return Counter({label.replace("_", " "): count for label, count in values["seamark_incidents_total"].items()})


def outcomes_in_why(incidents: list) -> list[str]:
    console = Console(file=io.StringIO(), width=300)
    show_incidents(console, JOB, History("", incidents, [], 0.0), every_rank=False)
    return [outcome_in(text) for text in re.split(r"\n#\d+", console.file.getvalue())[1:]]


def outcome_in(text: str) -> str:
    found = [outcome for outcome, words in OUTCOME_WORDS.items() if words in text]
    return REPLACED if re.search(r"only rank \d.* was restarted", text) else " and ".join(found)


def check_views(cluster: Cluster, happened: list[str]) -> None:
    counts = Counter(happened)
    restarts = sum(counts[outcome] for outcome in RESTARTS)
    answer = decode(encode(cluster.coordinator.core.status(cluster.coordinator.clock, 1)))
    (status,) = answer.jobs
    incidents = cluster.coordinator.incidents

    assert exit_code(status, terminated=False, has_own_cluster=False) == counts[ENDED_THE_JOB]
    facts = result_line(status, Recoveries()).plain.rpartition(" s, ")[2]
    assert facts.startswith(f"{restarts or 'no'} restart")
    assert ("in process" in facts) == (REPAIRED in counts)
    if len(counts.keys() & set(RESTARTS)) > 1:
        for outcome, words in (REPAIRED, "in process"), (REPLACED, "by a"), (ALL_RESTARTED, "of all"):
            assert (f"{counts[outcome]} {words}" in facts) == (outcome in counts)
    assert (f", {counts[CONTINUED_WITHOUT]} failure" in facts) == (CONTINUED_WITHOUT in counts)
    assert f" {restarts} restart" in progress_line(status, "").plain

    (row,) = assess(answer, "not asked").jobs
    assert status_tables._job(row).cells["restarts"] == str(restarts)
    assert outcomes_in_why(incidents) == happened

    page = job_view(status, incidents, [], lambda _: None)
    assert [count for _, count in page.restarts] == [counts[outcome] for outcome in RESTARTS]
    assert page.losses_without_replacement == counts[CONTINUED_WITHOUT]
    assert [outcome_in(" ".join(one.followed)) for one in reversed(page.incidents)] == happened
    overview = RecentFaults()
    for event in cluster.published:
        overview.add(event, 0.0)
    overview.explain(JOB, incidents)
    assert {fault.outcome for fault in overview.newest_first()} == set(happened)


@pytest.mark.proof
@pytest.mark.parametrize(("is_wrapped", "options", "expected"), JOBS.values(), ids=JOBS)
def test_each_view_has_the_counts_and_outcomes_of_the_simulation(
    is_wrapped: bool, options: dict, expected: set
) -> None:
    seen, tried = set(), seeds(15, 500)
    for seed in tried:
        cluster, happened, metric = simulate(seed, is_wrapped, options)
        try:
            assert metric == Counter(happened)
            check_views(cluster, happened)
        except AssertionError as error:
            error.add_note(f"seed {seed}: {happened}\n" + "\n".join(cluster.story[-60:]))
            raise
        seen.update(happened)
    assert seen >= expected or len(tried) < 100
