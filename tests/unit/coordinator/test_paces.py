"""What the coordinator does with the step times of a job."""

from __future__ import annotations

import pytest

from seamark._base.environment import LEAVE_SLOW_HOSTS
from seamark._protocol.messages import JobProgress, PaceRequest, StepTime
from support.driven_cluster import DrivenCluster


def train(cluster, job, seconds, slow=lambda slot: False):
    """Steps of a second, or of two if a rank is slow."""
    end = cluster.now + seconds
    while cluster.now < end:
        computes = {slot: 1.9 if slow(slot) else 0.9 for slot in job.slots}
        step = max(computes.values()) + 0.1
        for slot, compute in computes.items():
            cluster.send(JobProgress("job", {}, {}, times={slot.member: [StepTime(step, compute)]}), slot.node)
        cluster.wait(step)


def started(nodes=5, **changes):
    cluster = DrivenCluster(nodes)
    job = cluster.submit("job", 3, **changes)
    train(cluster, job, 60)
    cluster.save(job)
    return cluster, job


def test_without_the_option_a_slow_host_is_only_named():
    cluster, job = started()
    train(cluster, job, 1_000, lambda slot: slot.node == "n1")
    found = cluster.core.status(cluster.now, 1).jobs[0].slowness
    assert (found.node, found.host_is_suspect, cluster.quarantined) == ("n1", True, set())


def test_with_the_option_the_job_leaves_a_host_that_stays_slow():
    cluster, job = started(env={LEAVE_SLOW_HOSTS: "100"})
    train(cluster, job, 90, lambda slot: slot.node == "n1")
    train(cluster, job, 30)
    train(cluster, job, 90, lambda slot: slot.node == "n1")
    assert not cluster.quarantined
    train(cluster, job, 100, lambda slot: slot.node == "n1")
    assert cluster.quarantined == {"n1"}
    assert "n1" not in cluster.nodes_of(job)
    assert job.pace.slowness is None


def test_a_rank_that_is_slow_on_each_host_leaves_none_in_quarantine():
    cluster, job = started(env={LEAVE_SLOW_HOSTS: "100"})
    train(cluster, job, 1_000, lambda slot: slot.rank == 1)
    assert (cluster.quarantined, len(job.pace.moves)) == (set(), 1)


def test_a_job_without_a_spare_stays_and_moves_when_there_is_one():
    cluster, job = started(3, env={LEAVE_SLOW_HOSTS: "100"})
    train(cluster, job, 300, lambda slot: slot.node == "n1")
    assert cluster.nodes_of(job) == ["n0", "n1", "n2"]
    cluster.hello("n3")
    train(cluster, job, 110, lambda slot: slot.node == "n1")
    assert cluster.nodes_of(job) == ["n0", "n3", "n2"]


@pytest.mark.parametrize(
    ("given", "shown"),
    [
        ("t.py --hub_token hf_1 --max_new_tokens 5", "t.py --hub_token <hidden> --max_new_tokens 5"),
        ("t.py --api-key=k db.password=p lr=1", "t.py --api-key=<hidden> db.password=<hidden> lr=1"),
        ("t.py --use-token --data s3://a:b@c/d", "t.py --use-token --data <hidden>"),
    ],
)
def test_the_command_line_is_told_without_secrets(given, shown):
    cluster, _ = started(argv=given.split())
    (answer,) = cluster.send(PaceRequest(1, "job"))
    assert answer.message.command == shown
    assert len(answer.message.steps) == 60
