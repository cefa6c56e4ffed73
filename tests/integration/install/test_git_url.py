"""pip builds Seamark from a git URL, and so from the committed files alone."""

import venv

from support.checkout import ROOT
from support.installations import check_job_of_wheel, pip_wheel


def test_an_installation_from_a_git_url_knows_its_commit_and_runs_a_job(tmp_path):
    wheel = pip_wheel(f"git+{ROOT.as_uri()}", tmp_path)
    venv.create(tmp_path / "v", symlinks=True)
    check_job_of_wheel(wheel, tmp_path / "v")
