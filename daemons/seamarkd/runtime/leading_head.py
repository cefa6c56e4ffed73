"""Selects the head that a peer listens to, which is the head with the highest epoch.

Messages from a former leader may arrive late. The connection identifies the sender, so they are filtered out even if
they carry no epoch.
"""

from __future__ import annotations


class LeadingHead:
    """Tracks the current leader's epoch and address for one of a peer's sockets."""

    def __init__(self) -> None:
        self._epoch = -1
        self._host = ""

    def accepts(self, host: str, epoch: int | None) -> bool:
        """Whether a message is from the leader.

        Args:
            host: the address of its sender.
            epoch: the sender's epoch, if the message carries one. A leader's first message has one.
        """
        if epoch is not None and epoch >= self._epoch:
            # No other head has the same epoch. The name of one may have several addresses.
            self._epoch, self._host = epoch, host
        if self._epoch < 0:
            return True  # for example a head that refuses this peer, and says why
        return host == self._host and epoch in (None, self._epoch)
