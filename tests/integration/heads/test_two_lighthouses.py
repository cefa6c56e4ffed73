"""Clients that know the addresses of two heads find the lighthouse that serves, and then the other one."""

from __future__ import annotations

import pytest

import seamark
from seamark._protocol.messages import LighthouseStatus
from seamarkd import lighthouse
from seamarkd.remote.client import ask_one
from support.suite import free_ports

pytestmark = pytest.mark.replicas
PATIENCE = 20.0


def test_a_manager_a_listener_and_a_command_follow_the_lighthouse_to_another_address() -> None:
    heads = [tuple(f"tcp://127.0.0.{host}:{port}" for port in free_ports(2)) for host in (2, 3)]
    requests, events = (",".join(places) for places in zip(*heads, strict=True))
    manager = None
    with seamark.FailureListener(requests, events, job="default") as listener:
        for epoch, (address, published) in enumerate((*heads, heads[0]), 1):
            with lighthouse.serve(address, published, epoch=epoch):
                if manager is None:
                    manager = seamark.Manager(replica_id="A", lighthouse_addr=requests, use_async_quorum=False)
                quorum = manager.start_quorum()
                assert [one.replica_id for one in quorum.participants] == ["A"]
                status = ask_one(requests, LighthouseStatus, PATIENCE)
                assert not isinstance(status, str)
                assert status.epoch == epoch
                assert listener.wait_ready(PATIENCE)
        assert manager is not None
        manager.shutdown()
