"""Daemons that run are compared with a configuration that was changed since."""

from __future__ import annotations

import os
import socket
from pathlib import Path

import pytest

from seamarkd.cli.checks.config_mismatch import address_mismatch, key_mismatch


def test_a_daemon_on_other_sockets_than_the_configured_is_named(tmp_path: Path) -> None:
    place, other = f"ipc://{tmp_path}/coordinator", f"ipc://{tmp_path}/shared"
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(place.removeprefix("ipc://"))
        listener.listen()
        assert address_mismatch("coordinator", os.getpid(), [place]) == ""
        assert address_mismatch("coordinator", os.getpid(), ["tcp://127.0.0.1:29712"]) == ""
        said = address_mismatch("coordinator", os.getpid(), [other])
    assert f"runs at {place}, but this configuration says {other}: seamark down" in said


@pytest.mark.parametrize(
    ("keys", "said", "says"),
    [
        (True, "NULL", "has no keys, but security.keys is set: run seamark down, then seamark up"),
        (False, "CURVE", "has keys, but this configuration has none: set security.keys"),
        (True, "CURVE", ""),
        (False, "NULL", ""),
        (True, "", ""),
        (False, "", ""),
    ],
)
def test_a_running_daemon_with_other_keys_than_the_configuration_is_named(keys: bool, said: str, says: str) -> None:
    found = key_mismatch("coordinator", "tcp://127.0.0.1:1", keys, said)  # type: ignore[arg-type]
    assert says in found
    assert bool(says) == bool(found)
