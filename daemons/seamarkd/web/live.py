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
"""Seconds until a page is drawn again; an event of the lighthouse is shown at once."""
PAUSE = 0.1
"""Seconds after a change, so that a storm of faults costs little."""
SHARED = 0.5
"""Seconds for which browsers with the same page share what was drawn for one of them, unless an event arrives."""
KEEP_ALIVE = 15
"""After so many drawings without a change the browser gets a comment, so that a lost connection is noticed."""

Draw = Callable[[], Awaitable[dict[str, str]]]
"""Returns the HTML of each part, by the id of its element."""


class Drawing(NamedTuple):
    """The parts of a page, or the wait for them."""

    began_at: float
    changed: asyncio.Event
    """``SuiteView.changed`` at that time. If the suite has another one now, this drawing is out of date."""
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
        now, changed = asyncio.get_running_loop().time(), self._suite.changed
        known = self._drawings.get(page)
        if known is None or known.changed is not changed or now - known.began_at >= SHARED:
            self._drawings = {
                name: drawing for name, drawing in self._drawings.items() if now - drawing.began_at < SHARED
            }
            known = self._drawings[page] = Drawing(now, changed, asyncio.ensure_future(draw()))
            # If all browsers leave before the end, no other code reads its error.
            known.parts.add_done_callback(lambda parts: parts.cancelled() or parts.exception())
        return await asyncio.shield(known.parts)

    async def _changes(self, draw: Draw) -> AsyncIterator[str]:
        self._open += 1
        try:
            sent: dict[str, str] = {}
            problem, quiet = "", 0
            while not self._suite.closed:
                wait_for_change, before = self._suite.next_change(), problem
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
                elif quiet % KEEP_ALIVE == 0:
                    yield ": nothing has changed\n\n"
                await wait_for_change(INTERVAL)
        finally:
            self._open -= 1
