"""What a rank says to the user: ``seamark run`` prints each note once, and ``seamark status`` shows those of a job."""

from __future__ import annotations

import contextlib
import functools
import logging
import os
import secrets
import sys

from seamark.environment import WorkerEnvironment
from seamark.inprocess.exceptions import MissingEnvironmentError
from seamark.passwords import without_passwords

log = logging.getLogger("seamark")

ANSWER_TIMEOUT_MS = 1_000


@functools.cache
def tell_user(text: str) -> None:
    """Say something on the terminal, and log it as a warning. The agent has it when this returns.

    A text is printed once in a job, however many processes tell it. A job has room for only a few dozen texts, so don't
    tell a new one at each step.
    """
    _warn(text)
    _send(without_passwords(text))


def _warn(text: str) -> None:
    """Logs a warning, and writes it to stderr, the terminal of a job without daemons, if the logging does not."""
    log.warning("%s", text)
    handlers: list[object] = [*log.handlers, *(logging.root.handlers if log.propagate else [])]
    streams = [one for one in handlers or [logging.lastResort] if isinstance(one, logging.StreamHandler)]
    levels = [one.level for one in streams if one.stream is sys.stderr]
    if not (log.isEnabledFor(logging.WARNING) and any(level <= logging.WARNING for level in levels)):
        with contextlib.suppress(OSError, ValueError):
            print(f"seamark: {text}", file=sys.stderr, flush=True)


def _send(notice: str) -> None:
    """Sends a message to the coordinator, if there is one, from any thread or process of a rank."""
    try:
        worker = WorkerEnvironment.read()
    except MissingEnvironmentError:
        return
    if worker.alone:
        return
    # Imported only here: a script that saves checkpoints without daemons needs no sockets.
    import zmq

    from seamark.protocol.codec import encode
    from seamark.protocol.messages import SharedState, WorkerHello
    from seamark.protocol.sockets import check_address, make_socket

    me = worker.job, worker.member, worker.incarnation
    with (
        contextlib.suppress(zmq.ZMQError, ValueError),
        zmq.Context() as context,
        contextlib.closing(make_socket(context, zmq.DEALER, identity=secrets.token_hex(8).encode())) as socket,
    ):
        socket.connect(check_address(worker.address))
        # Version 0 changes no shared state, also in a coordinator that knows no notices.
        socket.send_multipart(encode(SharedState(*me, 0, "", notice=notice)), zmq.NOBLOCK)
        # An agent of any release answers a greeting, and this one has no other effect, because it is not from the
        # worker's own socket. After the answer, neither a later note nor the end of this process can overtake the note.
        socket.send_multipart(encode(WorkerHello(*me, os.getpid(), wrapped=False)), zmq.NOBLOCK)
        socket.poll(ANSWER_TIMEOUT_MS)
