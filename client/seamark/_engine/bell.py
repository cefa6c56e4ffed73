"""`Bell`, with which any rank calls a vote that is not planned, so that the planned ones can be rare.

A thread of each rank sleeps in the store until a rank rings. Each thread then holds its loop before the next step, and
names that step. The highest one gets the vote. Only threads answer, so a rank may evaluate or wait in a collective
meanwhile. The steps are those of the host, however far it has run ahead of its GPU.

A round also shows a rank whose loop has ended that another rank has begun a further step.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import queue
import threading
import time
from collections.abc import Callable
from datetime import timedelta
from typing import Any, NamedTuple

from seamark._worker.activity.steps import STEPS

PATIENCE = 2.0
"""The seconds after which a round is void. A rank that holds the GIL may be waiting for a step that the round holds."""
LONGEST_WAIT = timedelta(days=20)
"""The timeout of one wait in the store, which counts milliseconds in 32 bits."""
EXIT_PATIENCE = 30.0
"""The seconds for which the exit waits for a thread that is still connecting, or whose store is slow."""
VOID = b"void"
MOST_MISSES = 3
"""The steps in a row that may wait for a round in vain. After that, the loop leaves it to the planned votes."""

_running: set[Bell] = set()


class Promise(NamedTuple):
    """The first step before which a rank can still vote, and whether the step before that one is in progress."""

    step: int
    is_in_step: bool

    def encode(self) -> bytes:
        """Returns the value for the store, where the order of the bytes is the order of the promises."""
        return b"%020d %d" % self

    @classmethod
    def decode(cls, value: bytes) -> Promise:
        """Undoes `encode`."""
        step, is_in_step = map(int, value.split())
        return cls(step, bool(is_in_step))


class Rounds:
    """One rank's requests to the store. Their number and size don't depend on the number of ranks, except in `open`.

    Args:
        name: is equal on all ranks, and new in each loop and attempt.
        hosts_store: whether the store may end with this process.

    Attributes:
        connect: returns a new client of the store. A client serves one request at a time, so each thread has its own.
        number: the next round, or the one in progress.
    """

    def __init__(self, name: str, rank: int, ranks: int, connect: Callable[[], Any], hosts_store: bool) -> None:
        self._name, self._rank, self._ranks = f"seamark/bell/{name}", rank, ranks
        self.connect, self._hosts_store = connect, hosts_store
        self.number = self._first_kept = 0

    def open(self, store: Any, number: int) -> None:
        """Wakes all ranks for a round, unless another rank has done that."""
        if store.add(self._key(number, "opened"), 1) == 1:
            store.multi_set([self._key(number, rank) for rank in range(self._ranks)], [""] * self._ranks)

    def wake_own(self, store: Any) -> None:
        """Ends this rank's `wait` without a round."""
        store.set(self._key(self.number, self._rank), "")

    def leave(self, store: Any) -> None:
        """Notes that this rank needs the store no more. The store's host waits briefly until no rank does.

        torch would print a backtrace for each thread that sleeps in a store when that ends.
        """
        store.delete_key(self._key(self.number, self._rank))
        key = f"{self._name}/left"
        store.add(key, 1)
        _poll(lambda: not self._hosts_store or store.add(key, 0) >= self._ranks, PATIENCE / 2)

    def wait(self, store: Any) -> None:
        """Sleeps until the next round opens."""
        while True:
            began = time.monotonic()
            try:
                store.wait([self._key(self.number, self._rank)], LONGEST_WAIT)
                return
            except RuntimeError:
                if time.monotonic() - began < LONGEST_WAIT.total_seconds():
                    raise

    def agree(self, store: Any, own: Promise) -> Promise | None:
        """Returns the highest promise of all ranks, or None on all ranks if one has not answered in time."""
        highest, result = self._key(self.number, "highest"), self._key(self.number, "result")
        seen = b""
        while seen < own.encode():
            seen = store.compare_set(highest, seen, own.encode())
        if store.add(self._key(self.number, "answers"), 1) == self._ranks:
            store.compare_set(result, "", store.get(highest))
        _poll(lambda: store.check([result]), PATIENCE)
        found = store.compare_set(result, "", VOID)
        return None if found == VOID else Promise.decode(found)

    def end(self, store: Any, *, have_all_answered: bool) -> None:
        """Deletes the keys that no rank needs any more. The caller then counts the round."""
        store.delete_key(self._key(self.number, self._rank))
        if have_all_answered and self._rank == 0:
            # "opened" stays for one more round, in which a ring of the earlier one may still arrive.
            for number in range(self._first_kept, self.number - 1):
                for name in ("opened", "highest", "answers", "result"):
                    store.delete_key(self._key(number, name))
            self._first_kept = max(self.number - 1, 0)

    def _key(self, number: int, name: object) -> str:
        return f"{self._name}/{number}/{name}"


class Bell:
    """The unplanned votes of one run. `close` ends its two threads.

    The training loop itself never talks to the store, so a store that is gone or silent stops no training.

    Args:
        rounds: None for a single rank, which needs no agreement.
        position: returns the number of finished steps, and then whether a step is in progress.
        longest: the seconds after a vote at which the next one is overdue, because the steps have become slower.

    Attributes:
        steps: the agreed steps whose vote has not begun.
        highest: the result of the latest round that was not void.
        is_overdue: whether ``longest`` has passed since `note_vote`.
    """

    def __init__(self, rounds: Rounds | None, position: Callable[[], tuple[int, bool]], longest: float) -> None:
        self._rounds, self._position, self._longest, self._pid = rounds, position, longest, os.getpid()
        self._changed = threading.Condition()
        self._requests: queue.SimpleQueue[int | None] = queue.SimpleQueue()
        """The numbers of the rounds to open. None only wakes the thread."""
        self._waits_at: int | None = None
        self._rung, self._misses, self._voted_at = -1, 0, time.monotonic()
        self._is_open = self._is_closed = self.is_overdue = self._is_deaf = False
        self.steps: list[int] = []
        self.highest = Promise(0, False)
        self._threads = [threading.Thread(target=self._ring_on_request, name="seamark-ringer", daemon=True)]
        if rounds:
            self._threads.append(threading.Thread(target=self._listen, args=[rounds], name="seamark-bell", daemon=True))
        _running.add(self)
        for thread in self._threads:
            thread.start()

    @property
    def is_broken(self) -> bool:
        """Whether this rank can't call a vote, because the store is gone or a rank does not answer."""
        return self._is_deaf or self._misses >= MOST_MISSES

    def ring(self) -> bool:
        """Asks for a round, unless one is coming. Returns whether the request is new."""
        if self._rounds is None or self._is_deaf or self._rung == self._rounds.number:
            return False
        self._rung = self._rounds.number
        self._requests.put(self._rung)
        return True

    def has_vote(self, step: int, *, rings: bool) -> bool:
        """Returns whether the ranks have agreed on a vote before ``step``. It waits while a round is open.

        Call it before each step that follows ``STEPS.wake()``, and before each of `steps`.
        """
        if (rounds := self._rounds) is None:
            return rings
        with self._changed:
            self._waits_at = step
            if rings and not (self.steps or self.is_broken) and self.ring():
                self._misses += 1
                self._changed.wait_for(lambda: self._is_open or self._is_deaf or rounds.number > self._rung, PATIENCE)
            self._changed.wait_for(lambda: not self._is_open)
            self._waits_at = None
            has_vote = any(each <= step for each in self.steps)
            self.steps = [each for each in self.steps if each > step]
        return has_vote

    def note_vote(self) -> None:
        """Notes that a vote begins."""
        self._voted_at, self.is_overdue = time.monotonic(), False

    def close(self, patience: float | None = None) -> None:
        """Ends the threads, and waits for them briefly or for ``patience`` seconds."""
        if os.getpid() != self._pid:
            return
        self._is_closed = True
        self._requests.put(None)
        deadline = time.monotonic() + (patience or PATIENCE)
        for thread in self._threads:
            if thread is not threading.current_thread():
                thread.join(max(0.0, deadline - time.monotonic()))
        if not any(thread.is_alive() for thread in self._threads):
            _running.discard(self)

    def _ring_on_request(self) -> None:
        rounds = self._rounds
        try:
            # Not only at a ring, because the look-up of a host's name can take seconds.
            store = rounds and rounds.connect()
            while not self._is_closed:
                if (number := self._next_request()) is not None and rounds:
                    rounds.open(store, number)
            if rounds and not self._is_deaf:
                rounds.wake_own(store)
        except RuntimeError:
            self._is_deaf = True
            # The other thread may sleep forever now, so no exit waits for it.
            _running.discard(self)

    def _next_request(self) -> int | None:
        left = self._voted_at + self._longest - time.monotonic()
        if left <= 0 and not self.is_overdue:
            self.is_overdue = True
            STEPS.wake()
        with contextlib.suppress(queue.Empty):
            return self._requests.get(timeout=min(left if left > 0 else self._longest, threading.TIMEOUT_MAX))
        return None

    def _listen(self, rounds: Rounds) -> None:
        # torch raises a RuntimeError if the store is gone, and the other error means that the run is.
        with contextlib.suppress(RuntimeError, ReferenceError):
            store = rounds.connect()
            while not self._is_closed:
                rounds.wait(store)
                if not self._is_closed:
                    self._answer(rounds, store)
            rounds.leave(store)
        with self._changed:
            self._is_open, self._is_deaf = False, True
            self._changed.notify_all()

    def _answer(self, rounds: Rounds, store: Any) -> None:
        with self._changed:
            # From now on the loop stops before its next step. Only then is it safe to read its position.
            self._is_open = True
            STEPS.wake()
            done, is_in_step = self._position()
            own = Promise(done + 1, is_in_step) if self._waits_at is None else Promise(self._waits_at, False)
            self._changed.notify_all()
        agreed = rounds.agree(store, own)
        try:
            rounds.end(store, have_all_answered=agreed is not None)
        finally:
            with self._changed:
                if agreed:
                    self.highest, self._misses = agreed, 0
                    self.steps = [*self.steps, agreed.step]
                rounds.number += 1
                self._is_open = False
                self._changed.notify_all()


@atexit.register
def _close_all() -> None:
    """Ends all threads, because Python aborts if one of them returns from torch while it shuts down."""
    for bell in list(_running):
        bell.close(EXIT_PATIENCE)


def _poll(is_done: Callable[[], bool], seconds: float) -> None:
    """Waits for a condition in the store. The store's own wait would fill the log with warnings when it times out."""
    began = time.monotonic()
    while not is_done() and (waited := time.monotonic() - began) < seconds:
        time.sleep(0.001 + waited / 4)
