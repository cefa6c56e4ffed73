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
"""Maximum number of pages that receive live updates at the same time."""
INTERVAL = 1.0
"""Seconds between renders of an open page. A lighthouse event triggers a render immediately."""
PAUSE = 0.1
"""Seconds to pause after sending an update, which limits the cost of a burst of faults."""
SHARED = 0.5
"""Seconds for which a render is reused for all browsers on the same page, unless an event arrives."""
KEEP_ALIVE = 15
"""Number of unchanged renders after which a keep-alive comment is sent, to detect lost connections."""

Draw = Callable[[], Awaitable[dict[str, str]]]
"""A callback that renders a page and returns the HTML of each region, keyed by element id."""


class Drawing(NamedTuple):
    """A cached render of a page's regions, which may still be in progress."""

    began_at: float
    changed: asyncio.Event
    """The ``SuiteView.changed`` event when rendering began. The render is stale once that event is replaced."""
    parts: asyncio.Future[dict[str, str]]


class Streams:
    """Manages the Server-Sent Events streams of all open pages."""

    def __init__(self, suite: SuiteView) -> None:
        self._suite = suite
        self._open = 0
        self._drawings: dict[str, Drawing] = {}

    def open(self, page: str, draw: Draw) -> Response:
        """Returns a response that streams updates for the URL ``page`` until the browser disconnects."""
        if self._open >= MOST:
            return PlainTextResponse(f"{MOST} pages are live already: reload this one to see changes", 503)
        return StreamingResponse(self._changes(partial(self.drawn, page, draw)), media_type="text/event-stream")

    async def drawn(self, page: str, draw: Draw) -> dict[str, str]:
        """Returns a page's rendered regions. Browsers share the result, since a large cluster takes 20 ms to render."""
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
