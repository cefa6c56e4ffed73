"""The default addresses of a suite, whichever release started it, and which user owns a listener."""

from __future__ import annotations

import os
import socket
from pathlib import Path

import pytest

from seamark._protocol import setting_sources
from seamark._protocol.own_cluster import (
    connectable,
    find_lighthouse,
    held_by_others,
)
from seamarkd.config.default_suite import lasting_name, never_had_suite
from seamarkd.config.loading import load

HEAD = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode\n"


def test_a_daemon_under_supervisord_listens_on_private_sockets_by_default(tmp_path: Path) -> None:
    environ = {"SUPERVISOR_ENABLED": "1", "SEAMARK_RUN": str(tmp_path), "SEAMARK_STATE": str(tmp_path)}
    places = {"paths.run": str(tmp_path), "paths.state": str(tmp_path)}
    assert load(None, environ, places).coordinator.address == f"ipc://{tmp_path}/suite/coordinator"


def test_the_records_of_a_default_cluster_keep_their_stored_name() -> None:
    run = Path("/run/seamark")
    assert lasting_name("ipc:///run/seamark/suite/coordinator", run) == "tcp://127.0.0.1:29712"
    for address in ("tcp://127.0.0.1:29712", "tcp://head:29712", "ipc:///srv/coordinator"):
        assert lasting_name(address, run) == address


def test_an_earlier_suite_on_the_host_is_detected_from_its_files(tmp_path: Path) -> None:
    run, own = Path("/run/seamark"), "ipc:///run/seamark/suite/coordinator"
    (tmp_path / "standalone").mkdir()
    (tmp_path / "lighthouse.epoch").touch()
    (tmp_path / "log").mkdir()
    assert never_had_suite(own, run, tmp_path), "neither a lighthouse alone nor seamark doctor is a suite"
    assert not never_had_suite("tcp://head:29712", run, tmp_path), "the user has configured one"
    for name in ("log/supervisord.log", "coordinator.epoch"):
        (tmp_path / name).touch()
        assert not never_had_suite(own, run, tmp_path), "its jobs may still run"
        (tmp_path / name).unlink()


def test_a_port_counts_as_foreign_only_if_another_user_listens_on_it(tmp_path: Path) -> None:
    own, other = os.geteuid(), os.geteuid() + 1

    def held(*rows: tuple[str, int]) -> bool:
        lines = [f"   0: 0100007F:7410 00000000:0000 {state} 0:0 00:0 0 {uid} 0 4711 1\n" for state, uid in rows]
        (tmp_path / "tcp").write_text(HEAD + "".join(lines))
        return held_by_others(0x7410, (tmp_path / "tcp", tmp_path / "absent"))

    assert held(("0A", other))
    assert not held(("0A", own))
    assert not held(("01", other)), "a connection is no listener"
    assert not held()


def test_an_own_listener_is_not_foreign_in_the_real_tcp_table() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        assert not held_by_others(listener.getsockname()[1])


def test_the_run_directory_is_created_at_once_in_a_world_writable_parent(tmp_path: Path) -> None:
    for name, mode in (("open", 0o1777), ("closed", 0o755)):
        (tmp_path / name).mkdir()
        (tmp_path / name).chmod(mode)
        load(None, {"XDG_RUNTIME_DIR": str(tmp_path / name)}, {})
    assert (tmp_path / "open/seamark").stat().st_mode & 0o777 == 0o700
    assert not (tmp_path / "closed/seamark").exists()


def test_a_client_without_an_address_finds_the_lighthouse_of_its_user(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("seamark._protocol.default_addresses.SHARED", tmp_path / "shared")
    environ = {"XDG_RUNTIME_DIR": str(tmp_path)}
    assert find_lighthouse(environ=environ)[:2] == ("", "")
    place = tmp_path / "seamark/suite"
    place.mkdir(parents=True)
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(place / "lighthouse"))
        listener.listen()
        assert find_lighthouse(environ=environ)[:2] == (f"ipc://{place}/lighthouse", f"ipc://{place}/events")
        suite = load(None, environ, {}).lighthouse
        assert find_lighthouse(environ=environ)[:2] == (suite.address, suite.events), "as the daemons have it"


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to make a directory of another user's")
def test_a_client_does_not_speak_to_the_lighthouse_of_another_user(tmp_path: Path) -> None:
    (tmp_path / "seamark").mkdir()
    os.chown(tmp_path / "seamark", 61_001, 61_001)
    with pytest.raises(PermissionError, match="belongs to user 61001"):
        find_lighthouse(environ={"XDG_RUNTIME_DIR": str(tmp_path)})


HEADS = '[Lighthouse]\naddress = ["tcp://a:1", "tcp://b:1"]\nevents = "tcp://a:2, tcp://b:2"\n'
HEADS += '[coordinator]\naddress = "tcp://a:3,tcp://b:3"\n[security]\nkeys = "/keys"\n'
WILDCARD = '[lighthouse]\naddress = "tcp://*:7"\nevents = "tcp://*:8"\n[security]\ninsecure = true\n'


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("text", [HEADS, WILDCARD])
@pytest.mark.parametrize("source", ["named", "host", "system"])
def test_a_client_finds_the_lighthouse_and_keys_that_the_commands_find(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, source: str, text: str, encoding: str
) -> None:
    environ = {"XDG_RUNTIME_DIR": str(tmp_path), "HOME": str(tmp_path)}
    files = {"named": tmp_path / "named", "host": setting_sources.host_file(environ), "system": tmp_path / "system"}
    monkeypatch.setattr(setting_sources, "SYSTEM_FILE", files["system"])
    if source == "named":
        environ["SEAMARK_CONFIG"] = str(files["named"])
    path = files[source]
    assert path is not None
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text, encoding)
    settings = load(None, environ, {})
    address = connectable(settings.lighthouse.address)
    assert address.startswith("tcp://")
    assert find_lighthouse(environ=environ) == (
        address,
        connectable(settings.lighthouse.events),
        settings.security.keys,
    )
    assert find_lighthouse("tcp://job:5", environ=environ) == ("tcp://job:5", "", ""), "not with the cluster's keys"


def test_a_client_needs_a_readable_file_but_ignores_settings_that_it_does_not_know(tmp_path: Path) -> None:
    environ = {"XDG_RUNTIME_DIR": str(tmp_path), "SEAMARK_CONFIG": str(tmp_path / "named")}
    with pytest.raises(ValueError, match="named: can't be read"):
        find_lighthouse(environ=environ)
    (tmp_path / "named").write_text(HEADS + "[later]\nsetting = 1\n")
    assert find_lighthouse(environ=environ).address == "tcp://a:1,tcp://b:1"
