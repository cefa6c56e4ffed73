"""Who may read the web page: names of the host, users of this host, the token."""

from __future__ import annotations

import os
import socket
from pathlib import Path

import pytest

from seamarkd.config.web_address import page_at, web_endpoint
from seamarkd.errors import StateError
from seamarkd.exit_codes import CONFIGURATION
from seamarkd.runtime import daemon
from seamarkd.web.access import cookie_name, cookie_of, cookie_valid, host_allowed, is_direct, same
from seamarkd.web.main import main
from seamarkd.web.token import read_token
from seamarkd.web.visitors import user_at


@pytest.mark.parametrize(
    ("header", "allowed"),
    [
        ("localhost:29720", True),
        ("127.0.0.1:1", True),
        ("[::1]:29720", True),
        ("[::1]", True),
        ("10.0.0.7", True),
        ("GPU-01:29720", True),
        ("gpu-01.:29720", True),
        ("evil.example:29720", False),
        ("gpu-01.evil.example", False),
        ("127.0.0.1.evil.example", False),
        ("", False),
        ("[::1", False),
    ],
)
def test_only_addresses_and_own_names_are_answered(header: str, allowed: bool) -> None:
    assert host_allowed(header, ["gpu-01"]) is allowed


def test_a_visitor_behind_a_proxy_is_not_a_user_of_this_host() -> None:
    for host in ("localhost:29720", "127.0.0.1:8080", "[::1]:29720", "127.0.0.2"):
        assert is_direct("127.0.0.1", {"host": host})
        assert is_direct("::1", {"host": host})
        assert not is_direct("10.0.0.7", {"host": host})
        assert not is_direct("127.0.0.1", {"host": host, "x-forwarded-for": "10.0.0.7"})
    for host in ("gpu-01:29720", "10.0.0.7", "localhost.example", ""):
        assert not is_direct("127.0.0.1", {"host": host}), "a proxy that only passes on the name"
    assert not is_direct("127.0.0.1", {})


@pytest.mark.parametrize("address", ["127.0.0.1", "::1"])
def test_the_kernel_knows_the_user_at_the_other_end(address: str) -> None:
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    try:
        server = socket.create_server((address, 0), family=family)
    except OSError:
        pytest.skip(f"this host has no {address}")
    with server, socket.create_connection(server.getsockname()[:2]) as visitor, server.accept()[0]:
        ends = visitor.getsockname()[:2], server.getsockname()[:2]
        assert user_at(*ends) == os.geteuid()
        assert user_at(ends[0], (address, 1)) is None


def test_another_address_with_the_same_port_is_another_user(tmp_path: Path) -> None:
    table = tmp_path / "tcp"
    table.write_text(
        "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode\n"
        " 0: 0200007F:1F90 0100007F:7418 01 00000000:00000000 00:00000000 00000000  1001        0 1 1 0 20 4 30 10 -1\n"
        " 1: 0100007F:1F90 0100007F:7418 01 00000000:00000000 00:00000000 00000000  1000        0 2 1 0 20 4 30 10 -1\n"
    )
    assert user_at(("127.0.0.1", 8080), ("127.0.0.1", 29720), {4: table}) == 1000
    assert user_at(("127.0.0.2", 8080), ("127.0.0.1", 29720), {4: table}) == 1001
    assert user_at(("127.0.0.3", 8080), ("127.0.0.1", 29720), {4: table}) is None
    assert user_at(("127.0.0.1", 8080), ("127.0.0.1", 29720), {4: tmp_path / "none"}) is None


def test_the_token_is_made_once_and_only_its_user_can_read_it(tmp_path: Path) -> None:
    token = read_token(tmp_path)
    assert len(token) > 40
    assert read_token(tmp_path) == token
    (path,) = tmp_path.iterdir()
    assert path.stat().st_mode & 0o777 == 0o600
    path.chmod(0o644)
    with pytest.raises(StateError, match="chmod 600"):
        read_token(tmp_path)
    path.chmod(0o600)
    path.write_text("secret\n")
    with pytest.raises(StateError, match="remove the file to get a new one"):
        read_token(tmp_path)


def test_a_page_without_a_usable_token_is_not_started_again_and_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("SEAMARK_PATHS_STATE", str(tmp_path))
    monkeypatch.setattr("sys.argv", ["seamark-web"])
    monkeypatch.setattr(daemon, "fork_below_init", lambda: None)
    (tmp_path / "web.token").write_text("a token that somebody has written\n")
    (tmp_path / "web.token").chmod(0o644)
    with pytest.raises(SystemExit) as ended:
        main()
    assert ended.value.code == CONFIGURATION
    assert "chmod 600" in capsys.readouterr().err


def test_two_suites_on_a_host_do_not_end_each_others_logins() -> None:
    assert cookie_name("a token") == cookie_name("a token") != cookie_name("another token")


def test_the_cookie_does_not_show_the_token() -> None:
    assert "secret" not in cookie_of("secret", 100.0)
    assert not same("é", "e")


def test_a_login_ends_and_its_end_can_not_be_changed() -> None:
    cookie = cookie_of("secret", 100.0)
    assert cookie_valid(cookie, "secret", 99.0)
    assert not cookie_valid(cookie, "secret", 100.0)
    assert not cookie_valid(cookie, "another token", 99.0)
    assert not cookie_valid(cookie.replace("100.", "900."), "secret", 99.0)
    for wrong in ("", "100", "100.", ".", "é", "٣.a", "-1.a", "9" * 5_000):
        assert not cookie_valid(wrong, "secret", 99.0)


@pytest.mark.parametrize(
    ("address", "place"),
    [
        ("29720", ("127.0.0.1", 29720)),
        ("localhost:80", ("127.0.0.1", 80)),
        ("*:80", ("0.0.0.0", 80)),
        ("[::1]:80", ("::1", 80)),
        ("GPU-01:80", ("gpu-01", 80)),
    ],
)
def test_the_address_of_the_page_is_parsed_into_host_and_port(address: str, place: tuple[str, int]) -> None:
    assert web_endpoint(address) == place


@pytest.mark.parametrize("address", ["", "gpu-01", "http://gpu-01:80", "gpu-01:0", "::1:80", ":80", "a b:80", "a:٣"])
def test_a_wrong_address_is_explained(address: str) -> None:
    with pytest.raises(ValueError, match="write|missing|must be a number|is not a host name"):
        web_endpoint(address)


def test_the_printed_link_is_one_that_a_browser_can_open() -> None:
    assert page_at("29720", "gpu-01") == "http://127.0.0.1:29720"
    assert page_at("0.0.0.0:29720", "gpu-01") == "http://gpu-01:29720"
    assert page_at("*:29720", "127.0.0.1") == "http://127.0.0.1:29720"
    assert page_at("[fd00::1]:80", "gpu-01") == "http://[fd00::1]:80"
