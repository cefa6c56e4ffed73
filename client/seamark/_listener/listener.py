"""``seamark.FailureListener``, which delivers each failure event of a job exactly once.

    with seamark.FailureListener(job="train") as listener:
        for failure in listener:
            print(failure)

You can create a listener before the lighthouse runs. It reconnects by itself, and asks for the events that it missed.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Self

from seamark._base.environment import LIGHTHOUSE_ADDRESS, LIGHTHOUSE_EVENTS
from seamark._listener.connection import Subscription
from seamark._listener.inbox import Inbox, ListenerClosedError
from seamark._listener.tracker import Delivery, FailureTracker
from seamark._protocol.own_cluster import find_lighthouse
from seamark._protocol.sockets import check_address


class FailureListener:
    """Delivers each new failure exactly once, also if the connection breaks or the lighthouse restarts.

    There are three ways to receive: ``for failure in listener`` (ends when the listener is closed),
    ``listener.get(timeout)``, or a callback ``on_failure``. A delivery is a ``FailureEvent``; a ``RecoveredEvent`` if
    you set ``recoveries``; or an ``EventsLost`` in the place of failures that can't be delivered any more. Use
    ``isinstance`` to tell them apart. If the whole job hangs, the failure has the rank -1, because the rank that blocks
    the others is found only later (``seamark why``).

    Threads can share a listener. A forked child must create its own. Listeners of one job in one process share a
    connection.

    Args:
        lighthouse: the lighthouse's address for requests, ``tcp://HOST:PORT``; by default
            ``$SEAMARK_LIGHTHOUSE_ADDRESS``, or that of the cluster that ``seamark status`` shows.
        events: the address of its published events; by default ``$SEAMARK_LIGHTHOUSE_EVENTS``, or that cluster's.
        job: the only job to listen to; None for all.
        group: the only group to listen to, ``"ranks"`` or ``"replicas"``; None for both.
        include_current: first deliver the failures whose members have not come back yet.
        recoveries: also deliver a ``RecoveredEvent`` when a failed member rejoins.
        on_failure: called with each delivery at once, on the thread that receives for all listeners of this process. It
            must return quickly, because no listener receives meanwhile. Its exceptions are logged. With a callback you
            can't iterate.
        queue_size: how many deliveries can wait for the consumer. Further ones are counted in an ``EventsLost``.

    Raises:
        ValueError: an address is missing or can't be used, ``queue_size`` is less than 1, or the cluster's keys
            (``$SEAMARK_SECURITY_KEYS``) can't be used.
    """

    def __init__(
        self,
        lighthouse: str | None = None,
        events: str | None = None,
        *,
        job: str | None = None,
        group: str | None = None,
        include_current: bool = False,
        recoveries: bool = False,
        on_failure: Callable[[Delivery], object] | None = None,
        queue_size: int = 10_000,
    ) -> None:
        if queue_size < 1:
            raise ValueError(f"queue_size must be at least 1, not {queue_size}")
        requests = lighthouse if lighthouse is not None else os.environ.get(LIGHTHOUSE_ADDRESS, "")
        published = events if events is not None else os.environ.get(LIGHTHOUSE_EVENTS, "")
        found = find_lighthouse(requests, published)
        _check("lighthouse", found.address, LIGHTHOUSE_ADDRESS)
        _check("events", found.events, LIGHTHOUSE_EVENTS)
        self._has_callback = on_failure is not None
        self._inbox = Inbox(FailureTracker(job, group, include_current, recoveries=recoveries), queue_size, on_failure)
        self._pid = os.getpid()
        self._subscription = Subscription(self._inbox, found, job)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Delivery:
        try:
            return self.get()
        except ListenerClosedError:
            raise StopIteration from None

    def wait_ready(self, timeout: float | None = None) -> bool:
        """Waits until all later failures are sure to be delivered, even if the lighthouse is down when they occur.

        Failures before that moment may or may not be delivered.

        Args:
            timeout: seconds; None for no limit.

        Returns:
            False after the timeout, or if the listener was closed.

        Raises:
            RuntimeError: this is not the process that made the listener, or the call is in a callback of a listener.
        """
        self._check_caller()
        return self._inbox.wait_ready(timeout)

    def get(self, timeout: float | None = None) -> Delivery:
        """Waits for the listener's next event and returns it.

        Args:
            timeout: seconds to wait; None for no limit.

        Raises:
            TimeoutError: there was no delivery in time.
            ListenerClosedError: the listener is closed, and everything was delivered.
            RuntimeError: this is not the process that made the listener, or the listener has an ``on_failure``.
        """
        self._check_caller()
        if self._has_callback:
            raise RuntimeError(
                "this FailureListener calls on_failure for each event, so it can't be iterated: create one without "
                "on_failure"
            )
        return self._inbox.take(timeout)

    def close(self) -> None:
        """Stops listening. It is safe to call this repeatedly, or from a callback.

        Events that were already received can still be read; then the iterator ends. ``on_failure`` is not called again.
        """
        if os.getpid() != self._pid:
            # In a forked child the connection belongs to the parent.
            return
        self._inbox.end()
        self._subscription.end()

    def _check_caller(self) -> None:
        if os.getpid() != self._pid:
            raise RuntimeError(
                f"this FailureListener belongs to process {self._pid}, which forked this one: create a new listener "
                "after the fork"
            )
        if self._subscription.is_calling:
            raise RuntimeError(
                "no listener receives events while on_failure runs: don't wait for an event inside the callback"
            )


def _check(name: str, address: str, variable: str) -> None:
    if not address:
        raise ValueError(f"no lighthouse: give FailureListener {name}=, or set {variable} (tcp://HOST:PORT)")
    check_address(address)
