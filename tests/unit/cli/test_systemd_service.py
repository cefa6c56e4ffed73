"""What ``seamark up --boot`` does on hosts with and without systemd. ``systemctl`` notes what it is told."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from seamarkd.cli.suite import systemd
from seamarkd.cli.suite.systemd import BootService
from seamarkd.cli.suite.written_files import FOREIGN
from seamarkd.remote.errors import CommandError

SYSTEMCTL = """#!/bin/sh
echo "$*" >>"$HOME/calls"
[ ! -e "$HOME/broken" ] || { echo "it is broken" >&2; exit 1; }
"""


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The home directory of a user without root, on a host with systemd."""
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin/systemctl").write_text(SYSTEMCTL)
    (tmp_path / "bin/systemctl").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}/bin:/usr/bin:/bin")
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.setattr(systemd, "_user_name", lambda: "me")
    monkeypatch.setattr(systemd, "RUNS", tmp_path)
    monkeypatch.setattr(systemd, "LINGER", tmp_path / "linger")
    return tmp_path


def install(home: Path) -> list[str]:
    return BootService(home).install(Path("/opt/seamark"), home / "hosts/gpu-01.toml")


def calls(home: Path) -> list[str]:
    """What systemctl was told since the last time."""
    path = home / "calls"
    found = path.read_text().splitlines() if path.exists() else []
    path.unlink(missing_ok=True)
    return found


def test_a_user_s_service_starts_at_boot_if_it_may_run_without_a_login(home: Path) -> None:
    assert "loginctl enable-linger me" in install(home)[-1]
    assert calls(home) == ["--user daemon-reload", "--user enable seamark.service"]
    assert not BootService(home).start(), "it would end with this login"
    (home / "linger").mkdir()
    (home / "linger/me").touch()
    unit = home / ".config/systemd/user/seamark.service"
    assert install(home) == [f"starts at boot: {unit}"]
    calls(home)
    assert BootService(home).start()
    assert calls(home) == ["--user reload-or-restart seamark.service"]
    assert BootService(home).remove(stop=True) == [f"removed: {unit}"]
    assert calls(home) == ["--user disable --now seamark.service", "--user daemon-reload"]
    assert not unit.exists()
    assert BootService(home).remove(stop=True) == []


def test_a_host_without_systemd_is_told_once(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(systemd, "RUNS", home / "absent")
    assert install(home) == ["this host has no systemd, so it will not rejoin the cluster after a reboot"]
    assert not BootService(home).start()
    assert calls(home) == []


def test_a_unit_that_seamark_did_not_write_is_left_alone(home: Path) -> None:
    unit = BootService(home).unit
    unit.parent.mkdir(parents=True)
    unit.write_text("[Service]\nExecStart=/opt/seamark up\n")
    for said in (install(home), BootService(home).remove(stop=True)):
        assert FOREIGN in said[0]
    assert unit.read_text().startswith("[Service]")
    unit.unlink()
    install(home)
    assert not BootService(home / "another").installed
    assert calls(home)


def test_a_refusal_of_systemd_is_reported(home: Path) -> None:
    (home / "linger").mkdir()
    (home / "linger/me").touch()
    install(home)
    (home / "broken").touch()
    with pytest.raises(CommandError, match="reload-or-restart seamark.service failed: it is broken"):
        BootService(home).start()
    assert calls(home)[-2:] == ["--user is-active seamark.service", "--user stop seamark.service"]
    (said,) = install(home)
    assert said.startswith(
        "this host will not rejoin the cluster after a reboot: systemctl --user daemon-reload failed"
    )
    assert BootService(home).unit.exists(), "another host with this home directory may use it"
    BootService(home).unit.unlink()
    install(home)
    assert not BootService(home).unit.exists()
