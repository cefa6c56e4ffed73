"""Which Python ``scripts/install.sh`` takes, and what it does with an environment that exists."""

import os
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from support.checkout import ROOT

VERSION = sysconfig.get_python_version()
NEXT_VERSION = f"3.{sys.version_info.minor + 1}"


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """The scripts without the sources, so that pip fails as soon as the environment is there."""
    shutil.copytree(ROOT / "scripts", tmp_path / "scripts")
    shutil.copy(ROOT / "setup.cfg", tmp_path)
    (tmp_path / ".python-version").write_text(f"{VERSION}\n")
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin" / f"python{VERSION}").symlink_to(Path(sys.executable).resolve())
    return tmp_path


def install(checkout: Path, **variables: str) -> subprocess.CompletedProcess[str]:
    env = {"PATH": f"{checkout}/bin:{os.defpath}", "PIP_NO_INDEX": "1", **variables}
    return subprocess.run([checkout / "scripts/install.sh"], env=env, capture_output=True, text=True)


def versions_in(environment: Path) -> list[str]:
    return [path.name.removeprefix("python") for path in environment.glob("lib/python*")]


def test_a_new_environment_has_the_projects_python_and_keeps_it(checkout: Path) -> None:
    install(checkout)
    assert versions_in(checkout / ".venv") == [VERSION]
    (checkout / ".python-version").write_text(f"{NEXT_VERSION}\n")
    for variables in ({}, {"PYTHON": str(checkout / "bin" / f"python{VERSION}")}):
        assert install(checkout, **variables).stdout.startswith("installing Seamark")
    assert not (checkout / ".venv-old").exists()


@pytest.mark.skipif(Path(f"/usr/bin/python{NEXT_VERSION}").exists(), reason="this host has the next Python")
def test_a_host_without_the_projects_python_takes_an_older_one(checkout: Path) -> None:
    (checkout / ".python-version").write_text(f"{NEXT_VERSION}\n")
    install(checkout)
    assert versions_in(checkout / ".venv") == [VERSION]


def test_an_environment_whose_python_is_gone_is_moved_aside(checkout: Path) -> None:
    (checkout / ".venv/lib/python3.0").mkdir(parents=True)
    assert "it is now .venv-old" in install(checkout).stdout
    assert versions_in(checkout / ".venv") == [VERSION]
    assert versions_in(checkout / ".venv-old") == ["3.0"]


def test_a_python_that_is_too_old_is_refused_and_changes_nothing(checkout: Path) -> None:
    (checkout / "setup.cfg").write_text(f"python_requires = >={NEXT_VERSION}\n")
    (checkout / ".venv").mkdir()
    done = install(checkout, PYTHON=sys.executable)
    assert done.returncode == 69
    assert f"Seamark needs Python {NEXT_VERSION} or newer" in done.stderr
    assert list(checkout.glob(".venv*")) == [checkout / ".venv"]
