"""The paths in a rank's messages."""

from __future__ import annotations

import os

import pytest

from seamark._base.environment import JOB_DIRECTORY
from seamark._base.shown_paths import shown_path

FAR = ["../../../../far", "/usr"]


@pytest.mark.parametrize("path", ["log.gz", "../b/log.gz", "../../_seamark", "../../../beside", *FAR])
def test_a_path_opens_from_the_jobs_directory_after_the_script_has_left_it(path, tmp_path, monkeypatch):
    start = tmp_path / "project"
    (start / "runs/a").mkdir(parents=True)
    monkeypatch.setenv(JOB_DIRECTORY, str(start))
    monkeypatch.chdir(start / "runs/a")
    shown = shown_path(path)
    assert os.path.normpath(start / shown) == os.path.abspath(path)
    assert os.path.isabs(shown) == (path in FAR)


def test_a_url_stays_and_a_process_outside_of_a_job_uses_its_own_directory(tmp_path, monkeypatch):
    monkeypatch.delenv(JOB_DIRECTORY, raising=False)
    monkeypatch.chdir(tmp_path)
    assert shown_path("s3://bucket/run/") == "s3://bucket/run"
    assert shown_path(tmp_path / "out") == "out"
