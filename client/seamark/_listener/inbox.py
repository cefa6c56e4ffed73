"""The event queue of one failure listener.

The connection's thread fills the queue and the consumer drains it. If there is a callback, it runs on the connection's
thread instead.
"""

from __future__ import annotations

import logging
import threading
from collections import Counter, deque
from collections.abc import Callable, Iterable

from seamark._listener.tracker import Delivery, EventsLost, FailureTracker
from seamark._protocol.messages import Event, EventBeat, Snapshot

log = logging.getLogger(__name__)


class ListenerClosedError(RuntimeError):
    """The listener was closed, and everything that it had received was delivered."""


class Inbox:
    """A bounded queue of events for one listener.

    Events beyond ``size`` are dropped and counted in an ``EventsLost``. With ``on_delivery``, events go straight to
    that callback and are not queued.
    """

    def __init__(
        self, tracker: FailureTracker, size: int, on_delivery: Callable[[Delivery], object] | None = None
    ) -> None:
        self._tracker = tracker
        self._size = size
        self._on_delivery = on_delivery
        self._queue: deque[Delivery] = deque()
        self._overflow: Counter[str] = Counter()
        self._changed = threading.Condition()
        # Reentrant, because the callback may call ``end``.
        self._calling = threading.RLock()
        self._ended = False
        self._ready = False

    def __len__(self) -> int:
        return len(self._queue)

    @property
    def lost(self) -> int:
        """How many deliveries did not fit and are not yet reported as lost."""
        return self._overflow.total()

    @property
    def wanted(self) -> Iterable[str]:
        """Jobs whose snapshot is still missing."""
        return self._tracker.wanted

    def hear(self, message: Event | Snapshot | EventBeat) -> Iterable[str]:
        """Process a message of the lighthouse, and return the jobs to request a snapshot for."""
        outcome = self._tracker.take(message)
        settled = self._tracker.ready and not self._ready
        if self._on_delivery is not None:
            self._call(self._on_delivery, outcome.deliver)
            outcome.deliver.clear()
        if outcome.deliver or settled:
            with self._changed:
                for delivery in outcome.deliver:
                    self._put(delivery)
                self._ready = self._ready or settled
                self._changed.notify_all()
        return outcome.ask

    def _call(self, on_delivery: Callable[[Delivery], object], deliveries: Iterable[Delivery]) -> None:
        for delivery in deliveries:
            with self._calling:
                if self._ended:
                    # The last callback may have closed the listener.
                    return
                try:
                    on_delivery(delivery)
                except BaseException:
                    # Even a SystemExit must not end the thread, because other listeners share it.
                    log.exception("on_failure raised an exception; the listener keeps running")

    def _put(self, delivery: Delivery) -> None:
        if len(self._queue) >= self._size:
            self._overflow[delivery.job] += delivery.count if isinstance(delivery, EventsLost) else 1
            return
        self._report_overflow()
        self._queue.append(delivery)

    def _report_overflow(self) -> None:
        """Queue an ``EventsLost`` in the place of the deliveries that did not fit."""
        self._queue += [EventsLost(job, count) for job, count in self._overflow.items()]
        self._overflow.clear()

    def end(self) -> None:
        """Closes the inbox and stops calling the callback. Queued events can still be taken."""
        with self._calling, self._changed:
            self._ended = True
            self._changed.notify_all()

    def wait_ready(self, timeout: float | None) -> bool:
        """Waits until no later failure can be missed. Returns False on timeout or if the inbox is closed first."""
        with self._changed:
            self._changed.wait_for(lambda: self._ready or self._ended, timeout)
            return self._ready

    def take(self, timeout: float | None = None) -> Delivery:
        """Removes and returns the next event, waiting up to ``timeout`` seconds (None for no limit).

        Raises:
            TimeoutError: there was no delivery in time.
            ListenerClosedError: the inbox has ended and is empty.
        """
        with self._changed:
            if not self._changed.wait_for(lambda: self._queue or self._overflow or self._ended, timeout):
                raise TimeoutError(f"no failure within {timeout:g} s")
            if not self._queue:
                self._report_overflow()
            if not self._queue:
                raise ListenerClosedError("this FailureListener is closed")
            return self._queue.popleft()
