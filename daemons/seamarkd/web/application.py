"""The web UI's HTTP application: routes, access control and response headers."""

from __future__ import annotations

import os
import time
from collections.abc import Awaitable, Callable, Collection
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import parse_qs

from starlette.applications import Starlette
from starlette.datastructures import Headers
from starlette.middleware import Middleware
from starlette.requests import ClientDisconnect, Request
from starlette.responses import HTMLResponse, PlainTextResponse, RedirectResponse, Response
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from seamark._protocol.messages import CoordinatorStatus, JobDetails
from seamarkd.remote.errors import RefusedError, UnreachableError
from seamarkd.views.accounts import Accounts
from seamarkd.views.status import assess
from seamarkd.web import log_text
from seamarkd.web.access import cookie_name, cookie_of, cookie_valid, host_allowed, is_direct, same
from seamarkd.web.job_view import job_view
from seamarkd.web.live import Streams
from seamarkd.web.node_view import node_view
from seamarkd.web.overview import empty_overview, node_lines, overview
from seamarkd.web.rendering import regions, whole_page
from seamarkd.web.suite_view import SuiteView
from seamarkd.web.time_view import TimeView, first_day, time_view
from seamarkd.web.visitors import user_at

HEADERS = {
    "content-security-policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; "
        "form-action 'self'; base-uri 'none'; frame-ancestors 'none'"
    ),
    "cross-origin-resource-policy": "same-origin",
    "referrer-policy": "no-referrer",
    "x-content-type-options": "nosniff",
    "cache-control": "no-store",
}
LONGEST_NAME = 200
LONGEST_FORM = 4_096
NODES_SHOWN = 200
LOGS_SHOWN = 200
MONTH = 30 * 86_400
OPEN_TO_ALL = ("/login", "/static/")


class Page(NamedTuple):
    """A template name, its context and the HTTP status code."""

    template: str
    content: dict[str, Any]
    status: int = 200


Build = Callable[[Request], Awaitable[Page]]


class Pages:
    """Builds the content of each page by querying the daemons."""

    def __init__(self, suite: SuiteView) -> None:
        self._suite = suite
        self._times: tuple[Accounts | None, TimeView | None] = None, None
        """The latest accounting records and the view computed from them.

        They are cached because an open page is rendered every second and there may be many records.
        """

    async def overview(self, _: Request) -> Page:
        if (choice := self._suite.choice).nothing:
            return Page("overview.html", {"view": empty_overview(choice.nothing, choice.note)})
        coordinator, lighthouse = await self._suite.statuses()
        view = overview(coordinator, lighthouse, await self._suite.explained_faults(), self._suite.exposed)
        return Page("overview.html", {"view": view._replace(notes=[*view.notes, *filter(None, [choice.note])])})

    async def nodes(self, request: Request) -> Page:
        coordinator, lighthouse = await self._suite.statuses()
        if isinstance(coordinator, str) and isinstance(lighthouse, str):
            raise UnreachableError(coordinator)
        nodes = node_lines(assess(coordinator, lighthouse))
        shown = nodes if "all" in request.query_params else nodes[:NODES_SHOWN]
        return Page("nodes.html", {"nodes": shown, "count": len(nodes)})

    async def node(self, request: Request) -> Page:
        name = _name(request, "node")
        coordinator, lighthouse = await self._suite.statuses()
        if isinstance(coordinator, str):
            raise UnreachableError(coordinator)
        view = node_view(name, coordinator, lighthouse, await self._suite.node_events(name))
        if view is None:
            raise RefusedError(f"there is no node named {name}")
        return Page("node.html", {"view": view})

    async def job(self, request: Request) -> Page:
        name = _name(request)
        details = await self._suite.job(name)
        coordinator, _ = await self._suite.statuses()
        members, about = [], JobDetails()
        if isinstance(coordinator, CoordinatorStatus):
            members, about = coordinator.members.get(name, []), coordinator.details.get(name, about)
        every_rank = "all" in request.query_params
        view = job_view(
            details.status,
            details.incidents,
            members,
            self._suite.unix_time,
            dates=details.dates,
            finished=set(about.finished),
            every_rank=every_rank,
            pace=await self._suite.pace(name),
        )
        return Page("job.html", {"view": view, "job": name})

    async def logs(self, request: Request) -> Page:
        name = _name(request)
        logs = await self._suite.logs(name)
        files = logs.files if "all" in request.query_params else logs.files[:LOGS_SHOWN]
        return Page("logs.html", {"job": name, "files": files, "count": len(logs.files), "missing": logs.missing})

    async def log(self, request: Request) -> Page:
        name, rank = _name(request), int(request.path_params["rank"])
        generation, offset = (_number(request, key) for key in ("generation", "offset"))
        place = request.query_params.get("node", "")[:LONGEST_NAME]
        piece = await self._suite.log(name, rank, generation, offset, place, log_text.PIECE)
        content = {
            "job": name,
            "piece": piece,
            "lines": log_text.lines_of(piece),
            "earlier": log_text.earlier(piece, offset),
            "later": log_text.later(piece),
            "follows": offset < 0,
        }
        return Page("log.html", content)

    async def time(self, _: Request) -> Page:
        now = time.time()
        try:
            accounts = await self._suite.accounts(first_day(now))
        except UnreachableError as error:
            raise UnreachableError(
                f"the coordinator does not support time accounting, or does not answer: {error}"
            ) from None
        if accounts is not self._times[0]:
            self._times = accounts, time_view(accounts, now)
        return Page("time.html", {"view": self._times[1]})


def application(suite: SuiteView, token: str, names: Collection[str], *, token_for_all: bool = False) -> Starlette:
    """Creates the Starlette application for the web UI.

    Args:
        suite: the source of the cluster data that the pages show.
        token: the login token.
        names: the host names accepted in the Host header.
        token_for_all: whether the cluster's owner needs the token, too.
    """
    pages, streams = Pages(suite), Streams(suite)

    def route(path: str, content: Build) -> Route:
        async def build(request: Request) -> Page:
            suite.find_daemons()
            if suite.choice.nothing and path != "/":
                raise UnreachableError(suite.choice.nothing)
            return await content(request)

        async def answer(request: Request) -> Response:
            if "text/event-stream" in request.headers.get("accept", ""):
                address = f"{request.url.path}?{request.url.query}"
                return streams.open(address, lambda: _parts(build, request))
            page = await _safely(build, request)
            return HTMLResponse(whole_page(page.template, page.content), page.status)

        return Route(path, answer)

    async def login(request: Request) -> Response:
        if request.method == "GET":
            return HTMLResponse(whole_page("login.html", {"wrong": False}))
        if int(request.headers.get("content-length") or LONGEST_FORM + 1) > LONGEST_FORM:
            return PlainTextResponse("this form is too long", 413)
        form = parse_qs((await request.body()).decode(errors="replace"))
        if not same(form.get("token", [""])[0].strip(), token):
            return HTMLResponse(whole_page("login.html", {"wrong": True}), 403)
        answer = RedirectResponse("/", 303)
        is_https = request.url.scheme == "https" or request.headers.get("x-forwarded-proto") == "https"
        cookie = cookie_of(token, time.time() + MONTH)
        answer.set_cookie(cookie_name(token), cookie, MONTH, httponly=True, samesite="lax", secure=is_https)
        return answer

    return Starlette(
        routes=[
            route("/", pages.overview),
            route("/nodes", pages.nodes),
            route("/nodes/{node}", pages.node),
            route("/time", pages.time),
            route("/jobs/{job}", pages.job),
            route("/jobs/{job}/logs", pages.logs),
            route("/jobs/{job}/logs/{rank:int}", pages.log),
            Route("/login", login, methods=["GET", "POST"]),
            Mount("/static", StaticFiles(directory=Path(__file__).parent / "static")),
        ],
        middleware=[Middleware(Guard, token=token, names=names, token_for_all=token_for_all)],
        exception_handlers={404: _not_found, ClientDisconnect: _disconnected},
    )


class Guard:
    """ASGI middleware that rejects unauthorized requests and adds security headers to every response."""

    def __init__(self, app: ASGIApp, token: str, names: Collection[str], *, token_for_all: bool) -> None:
        self._app = app
        self._token = token
        self._names = names
        self._token_for_all = token_for_all

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async def with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                given = [(name, value) for name, value in message["headers"] if name.decode() not in HEADERS]
                message["headers"] = [*given, *((name.encode(), value.encode()) for name, value in HEADERS.items())]
            await send(message)

        refused = self._refusal(scope) if scope["type"] == "http" else None
        await (refused or self._app)(scope, receive, with_headers)

    def _refusal(self, scope: Scope) -> Response | None:
        request = Request(scope)
        if not self._token_for_all and not host_allowed(request.headers.get("host", ""), self._names):
            return PlainTextResponse("seamark-web: this is not a name of this host: use its IP address", 421)
        if request.method not in ("GET", "HEAD") and request.url.path != "/login":
            return PlainTextResponse("seamark-web: these pages are read-only", 405)
        is_page = request.headers.get("sec-fetch-mode", "navigate") == "navigate"
        if request.headers.get("sec-fetch-site") == "cross-site" and not is_page:
            return PlainTextResponse("seamark-web: cross-site requests are not allowed", 403)
        if scope["path"].startswith(OPEN_TO_ALL) or self._may_read(scope, request.headers, request.cookies):
            return None
        return RedirectResponse("/login", 303)

    def _may_read(self, scope: Scope, headers: Headers, cookies: dict[str, str]) -> bool:
        if cookie_valid(cookies.get(cookie_name(self._token), ""), self._token, time.time()):
            return True
        if self._token_for_all:
            return False
        visitor, server = scope["client"], scope["server"]
        return is_direct(visitor[0], headers) and user_at(tuple(visitor), tuple(server)) in (0, os.geteuid())


async def _safely(build: Build, request: Request) -> Page:
    """Builds a page, or an error page if the request is refused or a daemon is unreachable."""
    try:
        return await build(request)
    except RefusedError as error:
        return Page("problem.html", {"sentence": str(error)}, 404)
    except UnreachableError as error:
        return Page("problem.html", {"sentence": str(error)}, 503)


async def _parts(build: Build, request: Request) -> dict[str, str]:
    page = await build(request)
    return regions(page.template, page.content)


def _name(request: Request, of: str = "job") -> str:
    """Returns the job or node name from the URL path. Raises ``RefusedError`` if it is empty or too long."""
    name = str(request.path_params[of])
    if not 0 < len(name) <= LONGEST_NAME:
        raise RefusedError(f"no {of} has such a name")
    return name


def _number(request: Request, key: str) -> int:
    """Returns the query parameter ``key`` as a non-negative integer, or -1 if it is missing or invalid."""
    text = request.query_params.get(key, "")
    return int(text) if text.isascii() and text.isdigit() and len(text) < 16 else -1


async def _disconnected(_: Request, __: Exception) -> Response:
    """Handles a client that disconnected in the middle of a request. The server discards the response."""
    return PlainTextResponse("", 400)


async def _not_found(_: Request, __: Exception) -> Response:
    return HTMLResponse(whole_page("problem.html", {"sentence": "there is no such page"}), 404)
