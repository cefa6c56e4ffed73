"""Warnings of a rank that the user must see: ``seamark run`` and ``seamark status`` show them as the job's note."""

from __future__ import annotations

import contextlib
import functools
import logging

import zmq

from seamark.environment import WorkerEnvironment
from seamark.inprocess.exceptions import MissingEnvironmentError
from seamark.protocol.codec import encode
from seamark.protocol.messages import SharedState
from seamark.protocol.sockets import check_address, make_socket

log = logging.getLogger("seamark")

SEND_TIMEOUT_MS = 1_000


@functools.cache
def tell_user(text: str) -> None:
    """Log a warning and send it to the terminal, once in a process. It has been sent when this returns."""
    log.warning("%s", text)
    with contextlib.suppress(MissingEnvironmentError, zmq.ZMQError), zmq.Context() as context:
        worker = WorkerEnvironment.read()
        with contextlib.closing(make_socket(context, zmq.DEALER)) as socket:
            socket.setsockopt(zmq.LINGER, SEND_TIMEOUT_MS)
            socket.connect(check_address(worker.address))
            # Version 0 changes no shared state, also in a coordinator that knows no notices.
            message = SharedState(worker.job, worker.member, worker.incarnation, 0, "", notice=text)
            socket.send_multipart(encode(message), zmq.NOBLOCK)
