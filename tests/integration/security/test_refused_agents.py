"""A host with a name that is in use, or with a key of another suite, is told so and disturbs nothing."""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.standalone import wait_for
from support.suite import Suite, suite


@pytest.fixture(scope="module")
def head(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Suite]:
    with suite(tmp_path_factory.mktemp("s"), agents=1, keys=True) as made:
        yield made


def other_host(head: Suite, home: Path) -> dict[str, str]:
    """The variables of a host with directories of its own, and a copy of the keys that a node has."""
    (home / "keys").mkdir(mode=0o700)
    shutil.copy(head.keys / "host.key", home / "keys")
    places = {"XDG_RUNTIME_DIR": "run", "XDG_STATE_HOME": "state", "SEAMARK_SECURITY_KEYS": "keys"}
    return {name: str(home / place) for name, place in places.items()} | {"SEAMARK_AGENT_HOST": "127.0.0.2"}


def test_up_and_doctor_name_a_key_from_another_suite(head: Suite, tmp_path_factory: pytest.TempPathFactory) -> None:
    home = tmp_path_factory.mktemp("k")
    env = other_host(head, home)
    head.command("keys", "init", SEAMARK_SECURITY_KEYS=str(home / "other"))
    shutil.copy(home / "other/host.key", home / "keys")
    try:
        up = head.command("up", "--roles", "agent", code=78, **env)
    finally:
        head.call("leave", **env)
    doctor = head.command("doctor", code=1, **env)
    for said in (up, doctor):
        assert "the head's port answers, but the key host is not accepted" in said
    assert "firewall" not in doctor
    assert "another program uses the port" not in doctor


def test_a_second_agent_with_a_name_in_use_ends_and_the_status_names_both_addresses(
    head: Suite, tmp_path_factory: pytest.TempPathFactory
) -> None:
    env = head.env | other_host(head, tmp_path_factory.mktemp("n"))
    agent = Path(sys.executable).with_name("seamark-agent")
    done = subprocess.run([agent], env=env, capture_output=True, text=True, timeout=60, check=False)
    sentence = "the name host is in use by the host at 127.0.0.1, so the agent at 127.0.0.2 was refused"
    assert (done.returncode, sentence in done.stderr) == (78, True), done
    wait_for("the problem in the status", lambda: sentence in head.problems())
    assert [node["host"] for node in head.status()["coordinator"]["nodes"]] == ["127.0.0.1"]
