"""Message formats that exist only for compatibility with older releases.

Release 0.1.0 refuses a message with an unknown field, which later releases ignore: ``Message.for_first_release`` leaves
such fields out. A message of an unknown type is dropped. So a worker's reports travel as a ``SharedState`` of version
0, which changes no shared state, even in a coordinator that does not know the report.

Messages are imported late, because importing a worker's ``notices`` should not load them all.
"""

from __future__ import annotations

import json
import os
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from seamark.protocol.messages import SharedState, WorkerHello

FIRST = "0.1.0"
"""The only release that does not tell its number in the handshake."""


def takes_new_fields(release: str) -> bool:
    """Whether a peer accepts messages and fields that are newer than release 0.1.0, whose ``release`` is empty."""
    return release not in ("", FIRST)


def worker_report(
    job: str, member: str, incarnation: str, save: dict[str, Any] | None = None, **texts: str
) -> SharedState:
    """The message for the fields of a ``SaveReport``, or for one of the texts ``notice`` and ``hardware_fault``."""
    from seamark.protocol.messages import SharedState

    # After an upgrade, a running rank of 0.2.0 has this file beside its own messages, which have no such texts.
    texts = {field: text for field, text in texts.items() if field in SharedState.__struct_fields__}
    return SharedState(job, member, incarnation, 0, json.dumps(save) if save else "", **texts)


def receipt_request(job: str, member: str, incarnation: str) -> WorkerHello:
    """Returns a request whose reply confirms that the messages sent before it have arrived.

    It is a ``WorkerHello``, which agents of all releases answer. An agent treats it as an introduction only if it comes
    from the worker's own socket.
    """
    from seamark.protocol.messages import WorkerHello

    return WorkerHello(job, member, incarnation, os.getpid(), wrapped=False)
