"""Authorizes messages from users other than the owner of a shared cluster.

Members of one Unix group can connect to the cluster's unix sockets, and the kernel identifies the user of each
connection. Guests control only their own jobs, which run under their own agent and never as another user.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Self

from seamark._protocol.authority import Receiver, Refusal, refusal
from seamark._protocol.messages import Message
from seamarkd.config.settings import Settings
from seamarkd.config.shared_suite import group_id, guest_name
from seamarkd.runtime.peer_users import user_of


class Guests:
    """Authorizes the guests of a shared cluster: members of the Unix group ``group`` other than the owner."""

    def __init__(self, group: int) -> None:
        self.group = group

    @classmethod
    def of(cls, settings: Settings) -> Self | None:
        """The guests of a daemon's cluster; None if the cluster is not shared."""
        return cls(group_id(settings.security.group)) if settings.security.group else None

    def name(self, address: str) -> str:
        """Returns the guest's name for a ZeroMQ peer address, or an empty string for the cluster's owner."""
        uid = user_of(address)
        if uid is None:
            return "unknown"
        return "" if uid == os.geteuid() else guest_name(uid)

    def refusal(
        self, receiver: Receiver, address: str, message: Message, foreign: Callable[[str, Message], bool]
    ) -> Refusal | None:
        """Returns why the peer at ``address`` may not send ``message``, or None if it may.

        The interface matches ``Authenticator.refusal``.
        """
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
