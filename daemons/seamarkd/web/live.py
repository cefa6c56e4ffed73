"""Sends the parts of an open page that have changed (Server-Sent Events)."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import NamedTuple

from starlette.responses import PlainTextResponse, Response, StreamingResponse

from seamarkd.remote.errors import RefusedError, UnreachableError
from seamarkd.web.suite_view import SuiteView

MOST = 64
"""Pages that are live at a time."""
INTERVAL = 1.0
"""Seconds between two looks at what has changed; an event of the lighthouse is shown at once."""
PAUSE = 0.1
"""Seconds after a change, so that a storm of faults costs little."""
SHARED = 0.5
"""Seconds for which browsers with the same page share what was drawn for one of them, unless there are news."""
SIGN_OF_LIFE = 15
"""Looks without a change after which the browser gets a comment, so that a lost one is noticed."""

Draw = Callable[[], Awaitable[dict[str, str]]]
"""Returns the HTML of each part, by the id of its element."""


class Drawing(NamedTuple):
    """The parts of a page, or the wait for them."""

    began_at: float
    news: asyncio.Event
    """What was ``SuiteView.news`` then."""
    parts: asyncio.Future[dict[str, str]]


class Streams:
    """The pages that are open now."""

    def __init__(self, suite: SuiteView) -> None:
        self._suite = suite
        self._open = 0
        self._drawings: dict[str, Drawing] = {}

    def open(self, page: str, draw: Draw) -> Response:
        """The changes of the page with this address, until the browser closes it."""
        if self._open >= MOST:
            return PlainTextResponse(f"{MOST} pages are live already: reload this one to see changes", 503)
        return StreamingResponse(self._changes(partial(self.drawn, page, draw)), media_type="text/event-stream")

    async def drawn(self, page: str, draw: Draw) -> dict[str, str]:
        """The parts of a page. Drawing a large suite takes 20 ms, so that is not done for each browser."""
        now, news = asyncio.get_running_loop().time(), self._suite.news
        known = self._drawings.get(page)
        if known is None or known.news is not news or now - known.began_at >= SHARED:
            self._drawings = {name: one for name, one in self._drawings.items() if now - one.began_at < SHARED}
            known = self._drawings[page] = Drawing(now, news, asyncio.ensure_future(draw()))
            # If all browsers leave before the end, no other code reads its error.
            known.parts.add_done_callback(lambda parts: parts.cancelled() or parts.exception())
        return await asyncio.shield(known.parts)

    async def _changes(self, draw: Draw) -> AsyncIterator[str]:
        self._open += 1
        try:
            sent: dict[str, str] = {}
            problem, quiet = "", 0
            while not self._suite.closed:
                news, before = self._suite.next_news(), problem
                try:
                    parts, problem = await draw(), ""
                except (RefusedError, UnreachableError) as error:
                    parts, problem = {}, str(error)
                changed = {name: html for name, html in parts.items() if sent.get(name) != html}
                quiet = 0 if changed or problem != before else quiet + 1
                if not quiet:
                    sent |= changed
                    # Also without changes, this says that the problem is over.
                    event = "event: problem\n" if problem else ""
                    yield f"{event}data: {json.dumps(problem or changed)}\n\n"
                    await asyncio.sleep(PAUSE)
                elif quiet % SIGN_OF_LIFE == 0:
                    yield ": nothing has changed\n\n"
                await news(INTERVAL)
        finally:
            self._open -= 1
