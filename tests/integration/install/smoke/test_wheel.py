"""The wheel of this checkout is complete, and runs a job through a kill."""

import venv
import zipfile

from seamark._protocol.releases import VERSION
from support.checkout import ROOT
from support.installations import check_job_of_wheel


def test_the_wheel_has_every_module_of_the_tree(wheel):
    tree = {str(path.relative_to(ROOT / top)) for top in ("client", "daemons") for path in (ROOT / top).rglob("*.py")}
    with zipfile.ZipFile(wheel) as archive:
        assert {name for name in archive.namelist() if name.endswith(".py")} == tree


def test_peers_are_told_the_version_of_the_package(wheel):
    assert wheel.name.split("-")[1] == VERSION


def test_the_wheel_runs_a_job_in_an_environment_of_its_own(wheel, tmp_path):
    venv.create(tmp_path, symlinks=True)
    check_job_of_wheel(wheel, tmp_path)
