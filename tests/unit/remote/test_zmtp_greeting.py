"""Whether a listener has keys, without one."""

from __future__ import annotations

import socket

import pytest
import zmq

from seamark._protocol.sockets import new_pair
from seamarkd.remote.zmtp_greeting import security_mechanism


@pytest.mark.parametrize(("keys", "said"), [(False, "NULL"), (True, "CURVE")])
def test_a_listener_says_whether_it_has_keys(keys: bool, said: str) -> None:
    with zmq.Context() as context, context.socket(zmq.ROUTER) as router:
        if keys:
            router.curve_server = True
            router.curve_secretkey = new_pair()[1].encode()
        port = router.bind_to_random_port("tcp://127.0.0.1")
        for _ in range(2):
            assert security_mechanism(f"tcp://127.0.0.1:{port}") == said


def test_a_silent_listener_or_one_of_another_protocol_has_no_mechanism() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        assert security_mechanism(f"tcp://127.0.0.1:{listener.getsockname()[1]}", 0.05) == ""
        port = listener.getsockname()[1]
    assert security_mechanism(f"tcp://127.0.0.1:{port}") == "", "nobody listens there any more"
    assert security_mechanism("ipc:///tmp/x") == ""
