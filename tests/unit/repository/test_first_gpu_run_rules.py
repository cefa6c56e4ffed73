"""The first run on GPUs chooses a size that fits, and its report has no secrets."""

import pytest

from harness.gpu_workload import GRADIENT_BYTES, STATE_BYTES, limits, model_for, plan_for
from harness.privacy import redacted, without_secrets

GB = 10**9


@pytest.mark.parametrize("ranks", [1, 2, 4, 8, 16])
@pytest.mark.parametrize("gpu", [8 * GB, 24 * GB, 80 * GB, 180 * GB])
def test_state_and_gradients_take_about_half_of_each_gpu(ranks, gpu):
    model = model_for(ranks, min(limits(ranks, gpu, memory=10**15, disk=10**15).values()))
    assert 0.45 * gpu < model.parameters * (STATE_BYTES + GRADIENT_BYTES) / ranks <= 0.5 * gpu
    assert model.layers >= 6 * ranks
    assert model.tokens >= 512


@pytest.mark.parametrize(
    ("memory", "disk", "limit"),
    [(2000, 4000, "the GPUs' memory"), (500, 4000, "the host's memory"), (2000, 100, "the free disk")],
)
def test_the_scarcest_resource_limits_the_size(memory, disk, limit):
    found = limits(8, 80 * GB, memory * GB, disk * GB)
    assert min(found, key=found.get).startswith(limit)


@pytest.mark.parametrize("step", [0.05, 3.0, 100.0])
def test_a_save_ends_before_the_next_and_each_kill_is_halfway_between_two(step):
    plan = plan_for(8, 12 * GB, step, disk_speed=2 * GB)
    assert plan.interval * step > 8 * 12 / 2
    assert [kill % plan.interval for kill in plan.kills] == [plan.interval // 2]


def test_programs_get_no_variable_that_looks_secret():
    harmless = {"PATH": "/bin", "NCCL_SOCKET_IFNAME": "eth0", "PIP_INDEX_URL": "https://example.org/simple"}
    secret = {"HF_TOKEN": "a", "WANDB_API_KEY": "b", "PGPASSWORD": "c", "https_proxy": "http://me:d@example.org"}
    assert without_secrets(harmless | secret) == harmless


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("env={'ODD': 'not-for-others'}", "env={'ODD': '$ODD'}"),
        ("/home/ada/seamark/tests and /home/ada/.cache", "$CHECKOUT/tests and $HOME/.cache"),
        ("gpu-07:123:456 NCCL WARN, /tmp/pytest-of-ada/", "HIDDEN:123:456 NCCL WARN, /tmp/pytest-of-HIDDEN/"),
        ("to 192.0.2.7:29500, from 192.0.2.8.", "to HIDDEN:29500, from HIDDEN."),
        ("[2001:db8::7]:29500 2001:db8:0:1:2:3:4:5", "[HIDDEN]:29500 HIDDEN"),
        ("postgresql://me:word@example.org/db", "postgresql://HIDDEN@example.org/db"),
        (f"secret {'0a' * 32}", "secret HIDDEN"),
    ],
)
def test_secrets_names_and_addresses_are_hidden(text, expected):
    environment = {"ODD": "not-for-others", "HOME": "/home/ada", "CHECKOUT": "/home/ada/seamark"}
    assert redacted(text, environment, ["gpu-07", "ada", ""]) == expected


def test_what_a_report_needs_stays():
    text = "12:30:45 torch 2.14.1, driver 580.65.06, 127.0.0.1, c10d::Work, adam, tests/test_a.py::test_b, 1 failed"
    assert redacted(text, {"OMP_NUM_THREADS": "1"}, ["ada"]) == text
