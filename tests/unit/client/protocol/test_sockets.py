"""Sockets over IPv4 and IPv6: which client addresses reach which listening addresses."""

from __future__ import annotations

import socket

import pytest
import zmq

from seamark._protocol.sockets import bind, connect, make_socket
from seamarkd.config.addresses import connectable
from seamarkd.runtime.job_ports import candidates


def has_ipv6() -> bool:
    try:
        with socket.create_server(("::1", 0), family=socket.AF_INET6):
            return True
    except OSError:
        return False


needs_ipv6 = pytest.mark.skipif(not has_ipv6(), reason="this host has no IPv6")


@pytest.mark.parametrize(
    ("listens", "client"),
    [
        ("127.0.0.1", "localhost"),
        ("localhost", "127.0.0.1"),
        pytest.param("[::1]", "[::1]", marks=needs_ipv6),
        pytest.param("[::]", "[::1]", marks=needs_ipv6),
        pytest.param("[::]", "127.0.0.1", marks=needs_ipv6),
    ],
)
def test_a_client_reaches_a_listener_by_name_or_by_ipv4_or_ipv6_address(listens: str, client: str) -> None:
    with zmq.Context() as context, make_socket(context, zmq.ROUTER) as server, make_socket(context, zmq.DEALER) as peer:
        bind(server, f"tcp://{listens}:*")
        port = server.getsockopt_string(zmq.LAST_ENDPOINT).rpartition(":")[2]
        connect(peer, f"tcp://{client}:{port}")
        peer.send(b"here")
        assert server.poll(10_000)
        assert server.recv_multipart()[1] == b"here"


@needs_ipv6
def test_a_job_gets_ports_of_an_ipv6_address() -> None:
    assert next(candidates("::1", 0)) > 0


def test_a_daemon_that_listens_everywhere_is_reached_on_this_host() -> None:
    assert connectable("tcp://[::]:29710") == "tcp://[::1]:29710"
    assert connectable("tcp://[fd77::11]:29710") == "tcp://[fd77::11]:29710"
