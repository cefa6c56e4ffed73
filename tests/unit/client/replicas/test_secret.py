"""Which replica groups have the same secret."""

from __future__ import annotations

from pathlib import Path

import pytest

from seamark._protocol.keys import own
from seamark._replicas.secret import OWN_FILE, PUBLIC, replica_secret
from support.keyring import keyring


@pytest.mark.parametrize("lighthouse", ["ipc:///run/lighthouse", "tcp://127.0.0.1:5", "tcp://localhost:5"])
def test_on_one_host_each_user_has_a_private_secret(lighthouse: str, tmp_path: Path) -> None:
    mine, again, other = (replica_secret(lighthouse, None, {"XDG_RUNTIME_DIR": f"{tmp_path}/{name}"}) for name in "aab")
    assert mine == again != other
    assert (tmp_path / "a/seamark" / OWN_FILE).stat().st_mode & 0o777 == 0o600


def test_hosts_with_the_same_key_have_the_same_secret(tmp_path: Path) -> None:
    ours, theirs = (own(keyring(tmp_path / name, client="client"), "client") for name in "ab")
    here = replica_secret("tcp://127.0.0.1:5", ours, {})
    assert here == replica_secret("tcp://head:5", ours, {}) != replica_secret("tcp://head:5", theirs, {})


def test_hosts_without_keys_have_a_secret_only_if_it_is_named(tmp_path: Path) -> None:
    assert replica_secret("tcp://head:5", None, {}) == PUBLIC
    file = tmp_path / "secret"
    file.write_text("made up\n")
    assert replica_secret("tcp://head:5", None, {"SEAMARK_SECRET_FILE": str(file)}) == b"made up"
    file.write_text("\n")
    with pytest.raises(OSError, match="is empty"):
        replica_secret("tcp://head:5", None, {"SEAMARK_SECRET_FILE": str(file)})
