"""Checks the messages of other users to a shared suite.

The members of one group can connect to the suite's unix sockets, and the kernel says which user each connection has. A
guest controls only the guest's own jobs. They run under the guest's own agent, never as another user.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Self

from seamark.protocol.authority import Receiver, Refusal, refusal
from seamark.protocol.messages import Message
from seamarkd.config.settings import Settings
from seamarkd.config.shared_suite import group_id, guest_name
from seamarkd.runtime.peer_users import user_of


class Guests:
    """The users of a shared suite other than its owner: the members of the group with this id."""

    def __init__(self, group: int) -> None:
        self.group = group

    @classmethod
    def of(cls, settings: Settings) -> Self | None:
        """The guests of a daemon's suite; None if the suite is not shared."""
        return cls(group_id(settings.security.group)) if settings.security.group else None

    def name(self, address: str) -> str:
        """The guest at the other end of a connection, given in ZeroMQ's form; empty for the suite's owner."""
        uid = user_of(address)
        if uid is None:
            return "unknown"
        return "" if uid == os.geteuid() else guest_name(uid)

    def refusal(
        self, receiver: Receiver, address: str, message: Message, foreign: Callable[[str, Message], bool]
    ) -> Refusal | None:
        """Why the sender at an address may not send a message; None if it may. ``Authenticator`` has this, too."""
        guest = self.name(address)
        if not guest:
            return None
        refused = refusal(receiver, "guest", guest, message)
        if refused is not None or not foreign(guest, message):
            return refused
        job = getattr(message, "job", "")
        return Refusal(
            "other_node", f"job {job} is another user's: {guest} can neither control it nor see its details", job
        )
