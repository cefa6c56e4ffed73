"""Caches daemon replies, so that the load on the daemons does not grow with the number of browsers."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Hashable
from typing import Any

KEPT = 256
SHARE = 20
"""A reply stays cached for this multiple of its latency, so that large clusters are queried less often."""
LONGEST = 5.0
"""Maximum seconds for which an error is cached, and to which ``SHARE`` can extend a reply's lifetime."""
SHOWN_MEANWHILE = 10.0
"""Maximum age, in seconds, of a stale reply that is served while it is being refreshed."""


class _Answer:
    """A cache entry for a pending or completed request."""

    def __init__(self, asked: asyncio.Future[Any], valid_for: float, version: Hashable, before: _Answer | None) -> None:
        self.version = version
        self.before = before
        self._valid_for = valid_for
        self._loop = asyncio.get_running_loop()
        self._asked_at = self._loop.time()
        self._took = 0.0
        self.future = asked
        asked.add_done_callback(self._done)

    def is_valid(self, seconds: float) -> bool:
        """Returns whether the entry is pending or fresh. ``seconds`` is the lifetime of a reply with no latency."""
        age = self._loop.time() - self._asked_at
        if self.future.done() and not self._succeeded:
            seconds = min(seconds, LONGEST)
        return not self.future.done() or age <= max(seconds, min(LONGEST, SHARE * self._took))

    def is_good(self) -> bool:
        """Returns whether the request succeeded recently enough to serve its reply during a refresh."""
        return self._succeeded and self._loop.time() - self._asked_at < SHOWN_MEANWHILE

    @property
    def _succeeded(self) -> bool:
        return self.future.done() and not self.future.cancelled() and self.future.exception() is None

    def is_old(self) -> bool:
        """Returns whether the entry is too old to serve and can be evicted."""
        return not self.is_valid(self._valid_for) and not self.is_good()

    def _done(self, future: asyncio.Future[Any]) -> None:
        self.before = None
        self._took = self._loop.time() - self._asked_at
        # If all browsers leave before the answer, no other code reads its error.
        if not future.cancelled():
            future.exception()


class SharedAnswers:
    """A short-lived reply cache that coalesces concurrent identical requests."""

    def __init__(self) -> None:
        self._answers: dict[Hashable, _Answer] = {}

    async def get[T](
        self, question: Hashable, valid_for: float, ask: Callable[[], Awaitable[T]], version: Hashable = None
    ) -> T:
        """Returns the reply cached under ``question``, calling ``ask`` if it is missing or has expired.

        ``valid_for`` is the reply's lifetime in seconds. Exceptions are cached too. A changed ``version`` triggers a
        new request immediately.
        """
        known = self._answers.get(question)
        if known is None or known.version != version or not known.is_valid(valid_for):
            self._answers.pop(question, None)
            known = self._answers[question] = _Answer(asyncio.ensure_future(ask()), valid_for, version, known)
            self._forget()
        if known.before is not None and known.before.is_good():
            known = known.before
        answer: T = await asyncio.shield(known.future)
        return answer

    def _forget(self) -> None:
        """Forgets old answers, and the oldest ones if there are too many."""
        surplus = len(self._answers) - KEPT
        for number, (question, answer) in enumerate(list(self._answers.items())):
            if answer.is_old() or (number < surplus and answer.future.done()):
                del self._answers[question]
