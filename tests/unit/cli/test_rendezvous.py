"""How torchrun's options and Slurm's variables name a job's master, and where its secret comes from."""

import pytest

from seamark._protocol.default_addresses import own_addresses
from seamarkd.config.default_suite import has_no_suite
from seamarkd.config.rendezvous import RendezvousOptions, find_rendezvous, nodes_of_srun
from seamarkd.config.settings import SettingsError
from seamarkd.config.shared_secret import JobKeys, find_secret
from seamarkd.coordinator.model.nodes.expected_hosts import ExpectedHosts

SRUN = {"SLURM_JOB_ID": "7", "SLURM_STEP_ID": "0", "SLURM_PROCID": "1", "SLURM_NODEID": "1"}
SRUN |= {"SLURM_STEP_NUM_NODES": "4", "SLURM_STEP_NUM_TASKS": "4", "SLURM_STEP_NODELIST": "gpu-[07-10]"}
SECRET = "0123456789abcdef" * 2


def found(env=None, port=None, **options):
    return find_rendezvous(RendezvousOptions(**options), port, 4, env or {})


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"master_addr": "a", "node_rank": 0}, ("a", 0, True)),
        ({"node_rank": 3}, ("127.0.0.1", 3, False)),
        ({"rdzv_endpoint": "[::1]:29400", "rdzv_backend": "c10d", "node_rank": 0}, ("::1", None, None)),
        ({"rdzv_endpoint": "a", "rdzv_backend": "c10d", "rdzv_conf": "is_host=1"}, ("a", None, True)),
        ({"env": SRUN}, ("gpu-07", 1, False)),
        ({"env": SRUN, "rdzv_endpoint": "a:1"}, ("a", None, None)),
    ],
)
def test_the_master_and_the_number_of_this_host(options, expected):
    rendezvous = found(**options)
    assert (rendezvous.master, rendezvous.node_rank, rendezvous.is_master) == expected


@pytest.mark.parametrize(
    "options", [{"node_rank": 4}, {"rdzv_endpoint": "a:b"}, {"rdzv_backend": "etcd"}, {"rdzv_conf": "timeout=soon"}]
)
def test_a_mistake_names_its_option(options):
    with pytest.raises(SettingsError, match=next(iter(options)).replace("_", "-")):
        found(master_addr="a", **options)


def test_only_one_task_on_each_node_makes_one_job():
    changes = [{}, {"SLURM_STEP_NUM_TASKS": "8"}, {"SLURM_PTY_PORT": "1"}]
    assert [nodes_of_srun(SRUN | change) for change in changes] == [4, 1, 1]


def test_a_configured_cluster_is_never_replaced(tmp_path):
    assert has_no_suite(own_addresses(tmp_path)["coordinator.address"], tmp_path)
    assert not has_no_suite("tcp://head:29712", tmp_path)


def test_jobs_with_neighbouring_ports_or_ids_share_no_port_and_no_key():
    jobs = [found(port=port, node_rank=0, rdzv_id=name) for port in (29500, 29501) for name in (None, "1", "2")]
    assert len({address for job in jobs for address in job.addresses()}) == 3 * len(jobs)
    keys = [JobKeys(SECRET, job.identity) for job in jobs]
    assert len({key.public for job in keys for key in (job.daemon, job.visitor, *map(job.member, "ab"))}) == 4 * len(
        jobs
    )


def test_ranks_follow_the_numbers_of_the_nodes():
    hosts = ExpectedHosts(found(node_rank=0), "node-0")
    assert list(hosts.in_order({"node-10": 1, "node-2": 1, "node-0": 1})) == ["node-0", "node-2", "node-10"]


@pytest.mark.parametrize(
    "env", [{}, {"SEAMARK_SECRET": "hunter2"}, {"SEAMARK_SECRET": "x" * 64}, {"SEAMARK_SECRET_FILE": "/nonexistent"}]
)
def test_a_missing_or_weak_secret_is_refused_with_the_line_that_makes_one(tmp_path, env):
    with pytest.raises(SettingsError, match="token_hex") as refusal:
        find_secret({"HOME": str(tmp_path)} | env, insecure=False, shared_home=False)
    assert "hunter2" not in str(refusal.value)


def test_a_secret_file_from_windows(tmp_path):
    (file := tmp_path / "secret").write_bytes(f"{SECRET}\r\n".encode("utf-8-sig"))
    assert find_secret({"SEAMARK_SECRET_FILE": str(file)}, insecure=True, shared_home=False) == SECRET


def test_a_shared_home_gets_one_private_secret(tmp_path):
    env = {"HOME": str(tmp_path)}
    assert len({find_secret(env, insecure=False, shared_home=True) for _ in range(2)}) == 1
    (tmp_path / ".config/seamark/secret").chmod(0o644)
    with pytest.raises(SettingsError, match="chmod 600"):
        find_secret(env, insecure=False, shared_home=True)
