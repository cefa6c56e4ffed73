"""Where sockets and state go on hosts of every kind."""

from __future__ import annotations

import fcntl
import os
import subprocess
import sys
from pathlib import Path

import pytest

from seamarkd.config.directories import chosen_run_directory, chosen_state_directory, keep_from_cleaners
from seamarkd.errors import StateError


@pytest.mark.parametrize(
    ("environ", "uid", "directory"),
    [
        ({}, 0, "/run/seamark"),
        ({}, 1000, "/tmp/seamark-1000"),
        ({"XDG_RUNTIME_DIR": "/scratch/run"}, 1000, "/scratch/run/seamark"),
        ({"XDG_RUNTIME_DIR": "/run/user/1000"}, 1000, "/tmp/seamark-1000"),
        ({"XDG_RUNTIME_DIR": "/run/user/0"}, 0, "/run/seamark"),
        ({"XDG_RUNTIME_DIR": "/run/users"}, 1000, "/run/users/seamark"),
        ({"SUPERVISOR_ENABLED": "1", "SEAMARK_RUN": "/run/user/7/seamark"}, 7, "/run/user/7/seamark"),
        ({"SEAMARK_RUN": "/elsewhere"}, 7, "/tmp/seamark-7"),
    ],
)
def test_the_run_directory_is_one_that_no_logout_removes(environ: dict[str, str], uid: int, directory: str) -> None:
    assert chosen_run_directory(environ, uid) == Path(directory)


def test_state_is_below_the_home_directory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", "/home/ada")
    assert chosen_state_directory({}, 1000) == Path("/home/ada/.local/state/seamark")
    assert chosen_state_directory({}, 0) == Path("/var/lib/seamark")
    assert chosen_state_directory({"XDG_STATE_HOME": "/data"}, 1000) == Path("/data/seamark")


def test_a_user_without_a_home_is_told_what_to_set(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("HOME", raising=False)
    # No process has this number for a user.
    monkeypatch.setattr(os, "getuid", lambda: 4_294_967_290)
    with pytest.raises(StateError, match=r"no entry in /etc/passwd: set XDG_STATE_HOME"):
        chosen_state_directory({}, 4_294_967_290)


def test_a_directory_is_locked_for_the_life_of_the_process(tmp_path: Path) -> None:
    program = (
        "import sys, pathlib; from seamarkd.config.directories import keep_from_cleaners; "
        "keep_from_cleaners(pathlib.Path(sys.argv[1])); print(); input()"
    )
    with subprocess.Popen(
        [sys.executable, "-c", program, tmp_path], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as holder:
        assert holder.stdout is not None
        holder.stdout.readline()
        descriptor = os.open(tmp_path, os.O_RDONLY)
        try:
            with pytest.raises(BlockingIOError):
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            holder.kill()
            holder.wait()
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        finally:
            os.close(descriptor)


def test_a_missing_directory_is_neither_locked_nor_created(tmp_path: Path) -> None:
    keep_from_cleaners(tmp_path / "gone")
    assert os.listdir(tmp_path) == []
    # This raises if the parent was locked in its place.
    descriptor = os.open(tmp_path, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    finally:
        os.close(descriptor)


def test_a_directory_that_is_locked_again_takes_no_further_descriptor(tmp_path: Path) -> None:
    for _ in range(3):
        keep_from_cleaners(tmp_path)
    assert [link.resolve() for link in Path("/proc/self/fd").iterdir()].count(tmp_path) == 1
