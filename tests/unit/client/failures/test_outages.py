"""Which exceptions come from an outage: raised directly, and re-raised as text as a DataLoader does."""

from __future__ import annotations

import asyncio
import errno
import importlib.util
import os
import socket
import ssl
import threading
import traceback
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.error import HTTPError, URLError
from urllib.request import urlopen

import pytest

from seamark._base.exceptions import RestartAbort
from seamark._failures.outages import outage_in


class ShardUnavailable(ConnectionError):
    pass


class Unprintable(Exception):
    def __str__(self) -> str:
        raise AttributeError("response")


def of_os(number: int) -> OSError:
    return OSError(number, os.strerror(number))


def of_http(status: int) -> HTTPError:
    return HTTPError("http://data/shard", status, "no", None, None)


def raised(
    error: BaseException, *, cause: BaseException | None = None, during: BaseException | None = None
) -> Exception:
    """Returns ``error`` with a traceback, raised from ``cause`` or while ``during`` was handled."""
    try:
        raise error
    except BaseException:
        pass
    if cause or during:
        error.__context__ = raised(cause or during)
    if cause:
        error.__cause__ = cause
    return error


def as_text(error: BaseException) -> RuntimeError:
    text = "".join(traceback.format_exception(error))
    return RuntimeError(f"Caught {type(error).__name__} in DataLoader worker process 1.\nOriginal {text}")


PASSING = [
    *map(of_os, (errno.ESTALE, errno.EIO, errno.ENOTCONN, errno.EHOSTUNREACH, errno.ECONNRESET, errno.ETIMEDOUT)),
    *map(of_http, (408, 429, 500, 502, 503, 504)),
    socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution"),
    TimeoutError(),
    ShardUnavailable("shard 7"),
    URLError(of_os(errno.ENETUNREACH)),
    RuntimeError("Error while serializing: I/O error: Stale file handle (os error 116)"),
    RuntimeError("3 attempts have failed, the last with HTTP Error 502: Bad Gateway"),
    raised(KeyError("shard"), cause=of_http(503)),
    raised(RuntimeError("no batch"), during=raised(ValueError("no index"), cause=ShardUnavailable())),
    raised(FileNotFoundError("http://data/shard"), cause=of_http(503)),
    raised(ConnectionRefusedError(), during=of_os(errno.ENOENT)),
    raised(TimeoutError(), during=of_http(404)),
    raised(SystemExit(1), during=of_os(errno.EIO)),
    raised(Unprintable(), cause=of_os(errno.EIO)),
]
LASTING = [
    *map(of_os, (errno.ENOENT, errno.EACCES, errno.ENOSPC, errno.EDQUOT, errno.EMFILE)),
    *map(of_http, (400, 401, 403, 404)),
    KeyError("ConnectionError"),
    ValueError("503 is no valid size"),
    SystemExit(503),
    Unprintable(),
    raised(ConnectionError("no host"), during=socket.gaierror(socket.EAI_NONAME, "Name or service not known")),
    raised(ConnectionError("no TLS"), cause=ssl.SSLCertVerificationError(1, "self-signed certificate")),
    raised(of_http(404), during=ConnectionResetError()),
    raised(of_os(errno.ENOSPC), during=TimeoutError()),
    raised(NameError("name 'sleep' is not defined"), during=ConnectionResetError()),
    raised(KeyboardInterrupt(), during=TimeoutError()),
    raised(RestartAbort("no data"), cause=TimeoutError()),
    raised(RuntimeError("DataLoader worker (pid(s) 12) exited unexpectedly"), cause=ConnectionResetError()),
    RuntimeError("[gloo/transport/tcp/pair.cc:547] Connection closed by peer [127.0.0.1]:4711"),
]


@pytest.mark.parametrize(("error", "passes"), [(one, one in PASSING) for one in PASSING + LASTING], ids=repr)
def test_an_exception_and_its_text_get_the_same_verdict(error: BaseException, passes: bool) -> None:
    text = raised(as_text(raised(error)))
    assert [bool(outage_in(one)) for one in (error, text, as_text(text))] == [passes] * 3


def test_the_exception_that_shows_the_outage_is_named() -> None:
    error = raised(RuntimeError("no batch"), cause=of_http(503))
    assert outage_in(error) == outage_in(as_text(error)) == "urllib.error.HTTPError: HTTP Error 503: no"


def test_a_hidden_context_a_cycle_and_groups() -> None:
    hidden = raised(ValueError("no such split"), during=TimeoutError())
    hidden.__cause__ = None
    cycle = ValueError()
    cycle.__context__ = cycle
    errors = hidden, cycle, ExceptionGroup("", [KeyError()]), ExceptionGroup("", [KeyError(), TimeoutError()])
    assert [*map(outage_in, errors)] == ["", "", "", "TimeoutError"]


# --- the errors of real libraries --------------------------------------------------------------------------


class Handler(BaseHTTPRequestHandler):
    """Answers with the status that the path ends in. ``drop`` gets no answer, and ``cut`` gets half of one."""

    def do_GET(self) -> None:
        wish = self.path.rpartition("/")[2]
        if wish != "drop":
            self.send_response_only(200 if wish == "cut" else int(wish))
            self.send_header("Content-Length", "100" if wish == "cut" else "0")
            self.end_headers()
            self.wfile.write(b"half" if wish == "cut" and self.command == "GET" else b"")

    def do_HEAD(self) -> None:
        self.do_GET()


@pytest.fixture(scope="module")
def server() -> Iterator[str]:
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as listening:
        threading.Thread(target=listening.serve_forever, args=(0.01,)).start()
        yield f"http://127.0.0.1:{listening.server_port}"
        listening.shutdown()


def with_urllib(address: str, name: str) -> None:
    with urlopen(f"{address}/{name}") as answer:
        answer.read()


def with_requests(address: str, name: str) -> None:
    pytest.importorskip("requests").get(f"{address}/{name}").raise_for_status()


def with_urllib3(address: str, name: str) -> None:
    urllib3 = pytest.importorskip("urllib3")
    with urllib3.PoolManager(retries=urllib3.Retry(1, status_forcelist=range(400, 600))) as pool:
        pool.request("GET", f"{address}/{name}")


def with_httpx(address: str, name: str) -> None:
    httpx = pytest.importorskip("httpx" if importlib.util.find_spec("httpx") else "httpx2")
    httpx.get(f"{address}/{name}", verify=False).raise_for_status()


def with_aiohttp(address: str, name: str) -> None:
    aiohttp = pytest.importorskip("aiohttp")

    async def read() -> None:
        async with aiohttp.ClientSession(raise_for_status=True) as session, session.get(f"{address}/{name}") as answer:
            await answer.read()

    asyncio.run(read())


def with_fsspec(address: str, name: str) -> None:
    pytest.importorskip("aiohttp")
    with pytest.importorskip("fsspec").open(f"{address}/{name}") as file:
        file.read()


def with_botocore(address: str, name: str) -> None:
    config = pytest.importorskip("botocore.config").Config(retries={"total_max_attempts": 1}, defaults_mode="standard")
    keys = {"aws_access_key_id": "dummy", "aws_secret_access_key": "dummy", "region_name": "us-east-1"}
    session = pytest.importorskip("botocore.session").get_session()
    client = session.create_client("s3", endpoint_url=address, config=config, **keys)
    client.get_object(Bucket="data", Key=name)["Body"].read()


def with_huggingface_hub(address: str, name: str) -> None:
    hub = pytest.importorskip("huggingface_hub.utils")
    hub.hf_raise_for_status(hub.get_session().get(f"{address}/{name}"))


@pytest.mark.parametrize(
    "read",
    [
        with_urllib,
        with_requests,
        with_urllib3,
        with_httpx,
        with_aiohttp,
        with_fsspec,
        with_botocore,
        with_huggingface_hub,
    ],
)
def test_the_errors_of_http_clients(
    read: Callable[[str, str], None], server: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    expected = {"503": True, "429": True, "drop": True, "cut": True, "refused": True, "404": False, "403": False}
    found = {}
    with socket.socket() as deaf:
        deaf.bind(("127.0.0.1", 0))
        for name in expected:
            with pytest.raises(Exception) as caught:  # noqa: PT011 - each library has its own classes
                read(f"http://127.0.0.1:{deaf.getsockname()[1]}" if name == "refused" else server, name)
            found[name] = bool(outage_in(caught.value)), bool(outage_in(as_text(caught.value)))
    assert found == {name: (passes, passes) for name, passes in expected.items()}
