"""Runs the checkpoint storage tests on a mounted bucket, and in Azure's emulator."""

import secrets

import pytest

from support.buckets import azurite, mounted
from support.state_directories import Suite, new_job, steps


class TestOnMount(Suite):
    @pytest.fixture
    def location(self, s3, tmp_path):
        with mounted(s3.target, tmp_path / "mount") as path:
            yield path


def test_a_write_back_cache_gets_a_warning_and_no_deletion(s3, tmp_path, caplog):
    with mounted(s3.target, tmp_path / "mount", "--vfs-cache-mode", "full") as path:
        new_job(path, 1, 2, 3, kept=1)
        assert steps(path) == [1, 2, 3]
    assert "Give the bucket's URL" in caplog.text
    assert "step 1 is not saved: it is in the write-back cache" in caplog.text


@pytest.fixture(scope="class")
def container():
    with azurite() as url:
        yield url


class TestInAzure(Suite):
    @pytest.fixture
    def location(self, container):
        return f"{container}/{secrets.token_hex(4)}"
