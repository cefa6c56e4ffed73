"""Commands on loopback form a job's cluster. Their ranks import no torch, so that these tests are quick."""

import secrets
import sys

import pytest

from support.host_commands import IN_POD, finish, hosts_of_a_job, said, unused_ports

pytestmark = pytest.mark.waits


@pytest.fixture
def host(tmp_path):
    with hosts_of_a_job(tmp_path) as start:
        yield start


def test_strangers_are_refused_and_each_host_has_its_own_ranks_and_environment(host):
    master = host(0)
    for stranger, why in [({"SEAMARK_SECRET": secrets.token_hex(32)}, "another secret"), ({"after": ["x"]}, "differs")]:
        refused = host(1, **stranger)
        assert refused.job.wait(60) == 78
        assert why in refused.text
    other = host(1)
    assert (said(master), said(other)) == (["HERE 0 None 2 host0 None"], ["HERE 1 None 2 host1 None"])
    assert "node-1" in master.seamark("status")
    assert finish(master, other) == [0, 0]


def test_two_jobs_share_their_hosts_and_each_command_has_the_exit_code_of_its_job(host):
    preempted = [host(rank, before=["--", sys.executable]) for rank in range(2)]
    assert said(preempted[1]) == ["HERE None 1 None host1 None"]
    port = unused_ports()
    failing = [host(rank, "--max-restarts=0", SEAMARK_PORT=port, CODE=str(rank)) for rank in range(2)]
    assert finish(*failing) == [1, 1]
    preempted[0].preempt()
    assert finish(*preempted) == [143, 143]


def test_an_elastic_job_elects_its_master_and_takes_a_late_host(host):
    c10d = ["--nnodes=1:2", "--rdzv-backend=c10d", "--rdzv-endpoint=localhost", "--rdzv-conf=last_call_timeout=1"]
    first = host(0, *c10d)
    assert said(first) == ["HERE 0 None 1 host0 None"]
    late = host(0, *c10d)
    assert said(late) == ["HERE 1 None 2 host0 None"]
    assert finish(first, late) == [0, 0]


def test_a_host_outlives_its_master(host):
    master, other = host(0), host(1)
    said(other)
    master.close()
    master = host(0)
    said(other, "the master was replaced")
    assert finish(master, other) == [0, 0]
    assert len(said(other)) == 2


def test_a_preempted_master_in_a_pod_costs_no_other_pod(host):
    master, other = host(0, **IN_POD), host(1, **IN_POD)
    said(other)
    master.preempt()
    master = host(0, **IN_POD)
    said(master)
    assert finish(master, other) == [0, 0]


@pytest.mark.parametrize(("rank", "missing"), [(0, "node-1"), (1, "nothing answers at tcp://127.0.0.1")])
def test_the_wait_has_a_limit_and_names_who_is_missing(host, rank, missing):
    alone = host(rank, "--rdzv-conf=join_timeout=1")
    assert alone.job.wait(60) == 2
    assert missing in alone.text
