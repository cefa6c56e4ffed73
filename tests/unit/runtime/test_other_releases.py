"""What a daemon's channel answers to messages that it can't read, such as those of another release."""

import asyncio

import msgpack
import pytest
import zmq

from seamark._protocol import releases
from seamark._protocol.codec import OtherReleaseError, Reason, decode, encode
from seamark._protocol.messages import VERSION, Acknowledged, Refused, StatusRequest, StopJob
from seamark._protocol.sockets import make_socket
from seamarkd.runtime.channel import Channel
from seamarkd.views.status import assess

HEADER, BODY = encode(StatusRequest(9))


async def ask(frames, release):
    """Sends frames to a daemon that acknowledges what it reads. Returns its answer, and what it has dropped."""
    with zmq.Context() as context, context.socket(zmq.DEALER) as peer:
        router = make_socket(context, zmq.ROUTER)
        port = router.bind_to_random_port("tcp://127.0.0.1")
        channel = Channel(router, lambda route, message: channel.send(Acknowledged(message.request), route))
        try:
            peer.linger = 0
            if release:
                peer.setsockopt(zmq.METADATA, f"{releases.PROPERTY}:{release}".encode())
            peer.connect(f"tcp://127.0.0.1:{port}")
            peer.send_multipart(frames)
            assert await asyncio.to_thread(peer.poll, 20_000)
            return peer.recv_multipart(), dict(channel.dropped)
        finally:
            channel.close()


@pytest.mark.parametrize("release", [releases.VERSION, ""])
def test_a_peer_of_this_release_and_one_in_another_language_are_served(release):
    answer, dropped = asyncio.run(ask([HEADER, BODY], release))
    assert decode(answer) == Acknowledged(9)
    assert dropped == {}


@pytest.mark.parametrize(("release", "version"), [("0.7.0", 1), ("99.0", VERSION), ("99.0", VERSION + 1)])
def test_another_release_gets_a_refusal_with_both_releases_under_its_own_header(release, version):
    header = b"SM" + bytes((version, StatusRequest.type_id))
    answer, dropped = asyncio.run(ask([header, BODY], release))
    assert answer[0] == b"SM" + bytes((version, Refused.type_id))
    reason = msgpack.unpackb(answer[1])["reason"]
    assert f"the daemon runs Seamark {releases.VERSION} and can't serve Seamark {release}:" in reason
    assert dropped == {Reason.VERSION: 1}


def test_a_client_names_both_releases_if_the_daemon_has_another():
    with pytest.raises(OtherReleaseError, match=f"runs Seamark 99.0 and can't serve Seamark {releases.VERSION}:"):
        decode(encode(Acknowledged(9)), "99.0")


def test_status_does_not_call_a_daemon_of_another_release_unreachable():
    report = assess(releases.mismatch("99.0", releases.VERSION), "no answer")
    assert {row.state for row in report.daemons} == {"other release", "unreachable"}


def test_a_request_with_an_invalid_field_is_refused_by_its_number():
    header, _ = encode(StopJob(8, "job", "why"))
    body = msgpack.packb({"request": 8, "job": "job", "reason": 1})
    answer, dropped = asyncio.run(ask([header, body], releases.VERSION))
    refusal = decode(answer)
    assert (refusal.request, refusal.code) == (8, "BAD_REQUEST")
    assert dropped == {Reason.FIELDS: 1}
