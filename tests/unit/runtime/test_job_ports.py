"""Which ports a job may get."""

from __future__ import annotations

import socket

import pytest

from seamark._base.environment import STORE_OFFSET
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
        assert not list(candidates("127.0.0.1", port))
