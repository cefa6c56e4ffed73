"""Which of several heads a peer listens to: the one with the highest epoch.

A message of a former leader may be late. Its connection tells who has sent it, so this holds for every kind of message.
"""

from __future__ import annotations


class LeadingHead:
    """The leader as one connection of a peer knows it."""

    def __init__(self) -> None:
        self._epoch = -1
        self._host = ""

    def accepts(self, host: str, epoch: int | None) -> bool:
        """Whether a message is from the leader.

        Args:
            host: the address of its sender.
            epoch: that of the sender, if the message has it. A leader's first message has one.
        """
        if epoch is not None and epoch >= self._epoch:
            # No other head has the same epoch. The name of one may have several addresses.
            self._epoch, self._host = epoch, host
        if self._epoch < 0:
            return True  # for example a head that refuses this peer, and says why
        return host == self._host and epoch in (None, self._epoch)
