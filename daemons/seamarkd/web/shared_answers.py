"""Answers that several browsers share, so that their number does not matter to the daemons."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Hashable
from typing import Any, TypeVar

T = TypeVar("T")
KEPT = 256
SHARE = 20
"""An answer stays valid for this multiple of the time that it took, so that large suites are asked less often."""
LONGEST = 5.0
"""The limit in seconds for that rule, and for how long an error stays valid."""
SHOWN_MEANWHILE = 10.0
"""Seconds for which an old answer is shown while a newer one is on its way."""


class _Answer:
    """An answer, or the wait for it."""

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
        """Whether it may be shown; ``seconds`` is how old an answer may be that came at once."""
        age = self._loop.time() - self._asked_at
        if self.future.done() and not self._succeeded:
            seconds = min(seconds, LONGEST)
        return not self.future.done() or age <= max(seconds, min(LONGEST, SHARE * self._took))

    def is_good(self) -> bool:
        """Whether it may be shown while a newer one is on its way."""
        return self._succeeded and self._loop.time() - self._asked_at < SHOWN_MEANWHILE

    @property
    def _succeeded(self) -> bool:
        return self.future.done() and not self.future.cancelled() and self.future.exception() is None

    def is_old(self) -> bool:
        """Whether it is too old to be shown."""
        return not self.is_valid(self._valid_for) and not self.is_good()

    def _done(self, future: asyncio.Future[Any]) -> None:
        self.before = None
        self._took = self._loop.time() - self._asked_at
        # If all browsers leave before the answer, no other code reads its error.
        if not future.cancelled():
            future.exception()


class SharedAnswers:
    """Asks each question once at a time, and gives the answer to all who ask soon after."""

    def __init__(self) -> None:
        self._answers: dict[Hashable, _Answer] = {}

    async def get(
        self, question: Hashable, valid_for: float, ask: Callable[[], Awaitable[T]], version: Hashable = None
    ) -> T:
        """The answer, which may be ``valid_for`` seconds old. An error is an answer, too.

        If the ``version`` of what is asked for has changed, the daemon is asked again at once.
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
