"""An environment into which pip installs one release of Seamark over another, and the wheels for that."""

from __future__ import annotations

import shutil
import subprocess
import sys
import sysconfig
import venv
import zipfile
from pathlib import Path

from seamarkd.revision import revision
from support.checkout import PROGRAMS, ROOT
from support.standalone import SEAMARK, standalone

PIP = (sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check")
OFFLINE = ("--no-index", "--no-deps")


def build_wheel(directory: Path) -> Path:
    """The wheel of this checkout. It is built from a copy, because a build leaves files behind."""
    source = directory / "source"
    for name in ("client", "daemons", "conf"):
        shutil.copytree(ROOT / name, source / name, ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("setup.py", "setup.cfg", "pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, source)
    (source / ".git").symlink_to(ROOT / ".git")  # The wheel records its commit.
    return pip_wheel(source, directory)


def pip_wheel(source: Path | str, directory: Path) -> Path:
    """Builds the wheel of a source tree or a git URL into the directory, without the network."""
    subprocess.run([*PIP, "wheel", *OFFLINE, "--no-build-isolation", "--wheel-dir", directory, source], check=True)
    (wheel,) = directory.glob("*.whl")
    return wheel


def changed_wheel(wheel: Path, directory: Path) -> Path:
    """Another build, in which each module has the name ``CHANGED``."""
    with zipfile.ZipFile(wheel) as before, zipfile.ZipFile(directory / wheel.name, "w") as after:
        for file in before.infolist():
            after.writestr(file, before.read(file) + (b"\nCHANGED = True\n" if file.filename.endswith(".py") else b""))
    return directory / wheel.name


class Installation:
    """A virtual environment with a Seamark of its own. All other packages are those of the tests.

    Attributes:
        prefix: before a command that begins with the tests' interpreter, it puts this one in its place.
    """

    def __init__(self, directory: Path, wheel: Path) -> None:
        venv.create(directory, symlinks=True)
        self.python = str(directory / "bin" / "python")
        self.prefix = ("sh", "-c", 'shift; exec "$0" "$@"', self.python)
        (packages,) = directory.glob("lib/*/site-packages")
        for one in Path(sysconfig.get_path("purelib")).iterdir():
            if "seamark" not in one.name and one.name != "__pycache__":
                (packages / one.name).symlink_to(one)
        self.install(wheel)

    def install(self, wheel: Path) -> None:
        command = [self.python, *PIP[1:], "install", *OFFLINE, "--force-reinstall", "--no-compile", str(wheel)]
        subprocess.run(command, check=True, capture_output=True)


def check_job_of_wheel(wheel: Path, prefix: Path) -> None:
    """Installs the wheel into an empty environment, and runs a job there in which a rank is killed."""
    # This comes first: in a conda environment, pip would remove the Seamark that it finds among the borrowed packages.
    subprocess.run([*PIP, "--python", prefix / "bin/python", "install", *OFFLINE, wheel], check=True)
    packages = prefix / f"lib/python{sysconfig.get_python_version()}/site-packages"
    (packages / "dependencies.pth").write_text(sysconfig.get_path("purelib"))
    command = ("sh", "-c", f'shift {len(SEAMARK)}; exec "$0" "$@"', str(prefix / "bin/seamark"))
    more = {"script": PROGRAMS / "from_wheel.py", "arguments": (revision(),), "prefix": command}
    with standalone(prefix, "--nproc-per-node", "2", **more) as run:
        assert run.finish() == 0, run.text() + run.logs()
