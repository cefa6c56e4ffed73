"""The wheel runs on conda-forge's Python, which lacks system calls that other builds have."""

import shutil
import subprocess
import sysconfig

import pytest

from support.installations import check_job_of_wheel
from support.requirements import require


@pytest.mark.timeout(900)
def test_the_wheel_runs_a_job_in_a_conda_environment(wheel, tmp_path):
    require(shutil.which("micromamba"), "micromamba is not installed")
    create = ["micromamba", "create", "--yes", "--quiet", "--override-channels", "--channel", "conda-forge"]
    subprocess.run([*create, "--prefix", tmp_path / "c", f"python={sysconfig.get_python_version()}"], check=True)
    check_job_of_wheel(wheel, tmp_path / "c")
