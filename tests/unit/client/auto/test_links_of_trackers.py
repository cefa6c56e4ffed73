"""The symlinks that a tracker such as W&B makes to its latest files belong to the run, like these files."""

import os
from types import SimpleNamespace

from seamark._auto.hooks import file_hooks


def test_a_link_that_is_made_under_another_name_first_is_noted_as_a_link(tmp_path):
    sightings = []
    write_log = SimpleNamespace(area=object(), add=lambda *sighting: sightings.append(sighting))
    run = SimpleNamespace(watches_files=False, outputs=SimpleNamespace(write_log=write_log))
    (tmp_path / "first.log").touch()
    file_hooks._symlink(run, os.symlink, "first.log", tmp_path / "latest.new")
    file_hooks._rename(run, os.rename, tmp_path / "latest.new", tmp_path / "latest.log")
    assert sightings == [("linked", f"{tmp_path}/latest.new"), ("linked", f"{tmp_path}/latest.log")]
