"""Preemption notices: what counts as one, and that each is reported once."""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from seamarkd.agent.host import metadata_services, preemption_notice
from seamarkd.agent.host.metadata_services import fetch
from seamarkd.agent.host.preemption_notice import Notice, NoticeWatch, is_notice, read, sentence
from support.standalone import wait_for


@pytest.mark.parametrize(
    ("status", "body", "expected"),
    [
        (200, '{"action": "terminate", "time": "2026-11-22T08:22:00Z"}', True),
        (200, "TRUE", True),
        (200, "FALSE", False),
        (200, "false\n", False),
        (200, "", False),
        (200, " \n", False),
        (404, "Not Found", False),
        (204, "x", False),
        (500, "x", False),
    ],
)
def test_only_certain_answers_of_a_metadata_service_count_as_notices(status: int, body: str, expected: bool) -> None:
    assert is_notice(status, body) is expected


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("", "preemption notice /n"),
        ("\n  \n reclaimed at noon \nmore", "preemption notice /n: reclaimed at noon"),
        ("\x1b[31m" + "x" * 200, "preemption notice /n: ?[31m" + "x" * 62 + "[... 138 characters left out ...]"),
    ],
)
def test_a_notice_is_described_in_a_sentence(text: str, said: str) -> None:
    assert sentence("/n", text) == said


def test_an_empty_file_and_a_directory_are_notices_too(tmp_path: Path) -> None:
    assert read(tmp_path / "gone") is None
    assert read(tmp_path / "gone" / "deeper") is None
    (tmp_path / "empty").touch()
    assert read(tmp_path / "empty/below") is None
    assert read(tmp_path / "empty") == ""
    assert read(tmp_path) == ""
    (tmp_path / "long").write_bytes(b"\xff" * 100_000)
    assert len(read(tmp_path / "long") or "") == preemption_notice.LONGEST_BODY


def test_a_new_file_is_reported_once(tmp_path: Path) -> None:
    told: list[Notice] = []
    watch = NoticeWatch(str(tmp_path / "notice"), told.append)
    assert told == []
    (tmp_path / "soon").write_text("in two minutes")
    (tmp_path / "soon").rename(tmp_path / "notice")
    wait_for("the notice", lambda: told)
    (tmp_path / "notice").write_text("changed")
    watch.close()
    wait_for("the thread to end", lambda: not any(thread.name == "seamark-notice" for thread in threading.enumerate()))
    assert told == [Notice(f"preemption notice {tmp_path}/notice: in two minutes", 30.0)]


@pytest.fixture
def closed_url() -> Iterator[str]:
    """An address that refuses connections: this process has bound its port, and does not listen."""
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{bound.getsockname()[1]}/"


@pytest.fixture
def answers(
    monkeypatch: pytest.MonkeyPatch, closed_url: str
) -> Iterator[tuple[str, list[tuple[int, bytes]], list[str]]]:
    """A metadata service: its address, its answers (it repeats the last one), and the headers that it got."""
    monkeypatch.setattr(preemption_notice, "URL_INTERVAL", 0.01)
    monkeypatch.setattr(metadata_services, "TIMEOUT", 0.5)
    monkeypatch.setenv("http_proxy", closed_url)
    will: list[tuple[int, bytes]] = []
    got: list[str] = []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            got.append(self.headers.get("Metadata-Flavor", ""))
            status, body = will.pop(0) if len(will) > 1 else will[0]
            self.send_response(status)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, format: str, *args: object) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        yield f"http://127.0.0.1:{server.server_port}/latest", will, got
        server.shutdown()
        thread.join()


def test_a_page_is_requested_until_it_has_a_notice(answers: tuple[str, list[tuple[int, bytes]], list[str]]) -> None:
    url, will, got = answers
    will += [(404, b"Not Found"), (500, b"x"), (200, b""), (200, b"FALSE"), (200, b"TRUE")]
    told: list[Notice] = []
    watch = NoticeWatch(url, told.append)
    wait_for("the notice", lambda: told)
    watch.close()
    assert told == [Notice(f"preemption notice {url}: TRUE", 30.0)]
    assert got == ["Google"] * 5


def test_a_service_that_does_not_answer_is_logged_once_and_asked_again(
    answers: tuple[str, list[tuple[int, bytes]], list[str]], closed_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    url, will, _ = answers
    will.append((200, b"TRUE"))
    asked = 0

    def with_faults(address: str, headers: dict[str, str]) -> tuple[int, str]:
        nonlocal asked
        asked += 1
        return fetch(address if asked > 5 else closed_url, headers)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(preemption_notice, "fetch", with_faults)
        told: list[Notice] = []
        watch = NoticeWatch(url, told.append)
        wait_for("the notice", lambda: told)
        watch.close()
    assert [f"can't ask {url}" in record.getMessage() for record in caplog.records] == [True]
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        silent.listen()
        with pytest.raises(OSError, match="timed out"):
            fetch(f"http://127.0.0.1:{silent.getsockname()[1]}/", {})


@pytest.mark.parametrize("status", [400, 401, 403, 503])
def test_a_page_that_refuses_is_a_problem_until_it_answers(
    answers: tuple[str, list[tuple[int, bytes]], list[str]], status: int
) -> None:
    url, will, _ = answers
    will += [(status, b"")] * 2 + [(404, b"")] + [(status, b"")] * 3 + [(404, b""), (200, b"TRUE")]
    told: list[Notice] = []
    problems: list[str] = []
    NoticeWatch(url, told.append, problems.append)
    wait_for("the notice", lambda: told)
    problem, over = problems
    assert f'status {status} (in a cloud, write "aws", "google" or "azure")' in problem
    assert over == ""
