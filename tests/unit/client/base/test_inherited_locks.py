"""Seamark's own programs don't keep the files that a native library of the script has open when they start."""

import fcntl
import os

from seamark._objects import bucket


def test_a_locked_file_can_be_opened_again_after_a_transfer_process_has_started(tmp_path, monkeypatch):
    monkeypatch.setattr(bucket, "_helpers", {})
    monkeypatch.setattr(bucket, "_sockets", [])
    with (tmp_path / "data.h5").open("wb") as file:
        # As HDF5 does.
        os.set_inheritable(file.fileno(), True)
        fcntl.flock(file, fcntl.LOCK_EX)
        connection = bucket._start_helper("s3://bucket")
    with connection, (tmp_path / "data.h5").open("wb") as file:
        assert fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB) is None
