"""The settings of one host: written once, found by every command, and never written over what somebody has changed."""

from __future__ import annotations

import socket
import tomllib
from pathlib import Path

import pytest

from seamark._protocol import setting_sources
from seamark._protocol.setting_sources import host_file
from seamarkd.cli.suite import installation
from seamarkd.cli.suite.installation import save
from seamarkd.cli.suite.written_files import remove, write
from seamarkd.config import loading
from seamarkd.config.host_file import as_toml
from seamarkd.config.loading import chosen_values, load

HEAD = {
    "suite.roles": ["agent"],
    "lighthouse.address": "tcp://head:29710",
    "lighthouse.events": "tcp://head:29711",
    "coordinator.address": "tcp://head:29712",
    "security.insecure": True,
}


@pytest.fixture
def environ(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    """A user's environment, on a host without settings for all users."""
    monkeypatch.setattr(setting_sources, "SYSTEM_FILE", tmp_path / "system.toml")
    return {"HOME": str(tmp_path), "XDG_RUNTIME_DIR": str(tmp_path / "run")}


def path_of(environ: dict[str, str]) -> Path:
    path = host_file(environ)
    assert path is not None
    return path


def test_the_file_is_named_after_the_host_because_hosts_may_share_a_home_directory(environ: dict[str, str]) -> None:
    assert path_of(environ) == Path(environ["HOME"], ".config/seamark/hosts", f"{socket.gethostname()}.toml")
    assert host_file({}) is None


@pytest.mark.parametrize(
    "values",
    [
        HEAD,
        {"agent.node": 'a "b" \\ é', "agent.slots": 3, "agent.health_interval": 2.5, "agent.health_checks": []},
        {},
    ],
)
def test_saved_settings_are_read_back_unchanged(values: dict[str, object]) -> None:
    read = tomllib.loads(as_toml(values))
    assert {f"{section}.{name}": value for section, keys in read.items() for name, value in keys.items()} == values


def test_the_file_of_the_host_names_the_head_and_the_system_file_adds_other_settings(environ: dict[str, str]) -> None:
    setting_sources.SYSTEM_FILE.write_text('[agent]\nslots = 3\n[coordinator]\naddress = "tcp://127.0.0.1:1"\n')
    assert save(path_of(environ), HEAD) == f"settings: {path_of(environ)}"
    found = load(None, environ, {})
    assert (found.coordinator.address, found.suite.roles, found.agent.slots) == ("tcp://head:29712", ["agent"], 3)
    assert load(None, {**environ, "SEAMARK_COORDINATOR_ADDRESS": "tcp://b:1"}, {}).coordinator.address == "tcp://b:1"
    named = Path(environ["HOME"], "named.toml")
    named.write_text("[agent]\nslots = 4\n")
    assert load(named, environ, {}).coordinator.address.startswith("ipc://"), "a named file is the only one"


def test_only_settings_that_the_user_has_chosen_are_saved(environ: dict[str, str]) -> None:
    setting_sources.SYSTEM_FILE.write_text('[agent]\nnode = "of-all"\n')
    named = Path(environ["HOME"], "named.toml")
    named.write_text('[log]\nlevel = "debug"\n')
    flags = {"suite.agents": 2, "suite.roles": None}
    assert chosen_values(None, {**environ, "SEAMARK_AGENT_SLOTS": "8"}, flags) == {
        "suite.agents": 2,
        "agent.slots": 8,
    }
    assert chosen_values(named, environ, {}) == {"log.level": "debug"}


def test_settings_with_a_head_replace_the_saved_ones_and_others_are_added(environ: dict[str, str]) -> None:
    path = path_of(environ)
    save(path, {**HEAD, "agent.slots": 8})
    save(path, {"agent.node": "a"})
    assert loading.file_values(path) == {**HEAD, "agent.slots": 8, "agent.node": "a"}
    save(path, HEAD)
    assert loading.file_values(path) == HEAD


def test_a_changed_file_stays_and_the_user_is_told_what_to_add(environ: dict[str, str]) -> None:
    path = path_of(environ)
    save(path, HEAD)
    changed = path.read_text().replace("tcp://head:29712", "tcp://other:29712")
    path.write_text(changed)
    said = save(path, HEAD)
    assert said.startswith(f"{path} stays as it is")
    assert said.endswith('Write this into it:\n[coordinator]\naddress = "tcp://head:29712"\n')
    assert path.read_text() == changed
    assert not remove(path)
    path.write_text(as_toml(HEAD))
    assert save(path, HEAD) == f"settings: {path}", "it says the same already"


def test_a_symbolic_link_is_never_replaced_or_removed(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to(tmp_path / "absent")
    assert not write(tmp_path / "link", "x")
    assert not (tmp_path / "absent").exists()


def test_a_failed_start_leaves_nothing_new(environ: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", environ["HOME"])
    path = path_of(environ)
    for expected in (False, True):
        with pytest.raises(RuntimeError), installation.installed(HEAD, None):
            assert path.exists()
            raise RuntimeError
        assert path.exists() == expected
        save(path, HEAD)
