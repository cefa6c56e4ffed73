"""Which ports a job may get."""

from __future__ import annotations

import socket

import pytest

from seamark._base.environment import STORE_OFFSET
from seamarkd.config.rendezvous import RendezvousOptions, port_of_ranks
from seamarkd.runtime.job_ports import TRIES, candidates, master_ports


@pytest.mark.parametrize("lowest_ephemeral", [25_000, 32_768, 49_152])
def test_both_ports_lie_below_those_that_the_kernel_takes(lowest_ephemeral: int) -> None:
    assert master_ports(lowest_ephemeral)[-1] + STORE_OFFSET == lowest_ephemeral - 1


@pytest.mark.parametrize("lowest_ephemeral", [1024, 10_000, 20_000, 20_010])
def test_there_are_ports_on_a_host_whose_kernel_may_take_nearly_all(lowest_ephemeral: int) -> None:
    assert len(master_ports(lowest_ephemeral)) >= TRIES


@pytest.mark.parametrize("offset", [0, STORE_OFFSET])
def test_a_port_is_left_out_if_one_of_its_pair_is_in_use(offset: int) -> None:
    port = next(candidates("127.0.0.1", 0))
    with socket.create_server(("127.0.0.1", port + offset)):
        assert next(candidates("127.0.0.1", port)) != port
    assert next(candidates("127.0.0.1", port)) == port


def test_the_highest_port_has_no_pair():
    assert next(candidates("127.0.0.1", 65_535)) != 65_535


@pytest.mark.parametrize(
    ("options", "port", "nodes", "expected"),
    [
        ({}, None, 1, 0),
        ({}, None, 2, 0),
        ({}, 0, 1, 0),
        ({}, 1234, 1, 1234),
        ({"master_addr": "a"}, None, 1, 0),
        ({"master_addr": "a"}, None, 2, 29_500),
        ({"master_addr": "a"}, 1234, 2, 1234),
        ({"rdzv_endpoint": "a:4321"}, 1234, 2, 4321),
        ({"rdzv_endpoint": "a:4321", "rdzv_backend": "c10d"}, 1234, 2, 0),
    ],
)
def test_the_ranks_get_the_port_of_a_static_rendezvous(options, port, nodes, expected):
    assert port_of_ranks(RendezvousOptions(**options), port, nodes) == expected
