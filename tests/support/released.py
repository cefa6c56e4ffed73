"""The earlier releases: their wheels, which are built from pinned commits, and the files that they have stored."""

from __future__ import annotations

import fcntl
import subprocess
import tempfile
from pathlib import Path

from support.checkout import CACHE, ROOT
from support.installations import pip_wheel
from support.requirements import require

COMMITS = {
    "0.1.0": "b77808f20f341a30287df178fd77b2e07c9869ec",
    "0.2.0": "4865bb8dd6000372a256f83bbd7af86a86655342",
    "0.3.0": "defe4268716a2df9a7cdc1af7c9b835bdabfcdc5",
    "0.4.0": "e88c4c1dccfa8d449b7d607223c26779505540d8",
    "0.5.0": "43ee5750aeb42699f2e3ed9ab30aa6143c2953a0",
    "0.6.0": "643097e0ae8a9ff5c57dc622be830bf967f36e3e",
    "0.7.0": "9c9050855ed44e65ca3d17a31142402a3e63fca7",
}
RELEASED = ROOT / "tests" / "released"
"""Has a folder for each release whose stored files the tests open."""


def export_source(version: str, directory: Path) -> None:
    """Writes the source tree of a release into the directory."""
    archive = subprocess.run(["git", "-C", ROOT, "archive", COMMITS[version]], capture_output=True, check=False)
    problem = archive.stderr.decode().strip()
    require(archive.returncode == 0, f"needs the commit of release {version}: use a full git clone ({problem})")
    directory.mkdir(exist_ok=True)
    subprocess.run(["tar", "--extract", "--directory", directory], input=archive.stdout, check=True)


def released_wheel(version: str) -> Path:
    """The wheel of a release. The first call builds it into the cache."""
    wheel = CACHE / "wheels" / COMMITS[version] / f"seamark-{version}-py3-none-any.whl"
    wheel.parent.mkdir(parents=True, exist_ok=True)
    with wheel.with_name("lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not wheel.exists():
            with tempfile.TemporaryDirectory(dir=wheel.parent) as temporary:
                export_source(version, source := Path(temporary))
                # Without .git, the build takes the commit from this file, as in a source distribution.
                (source / "daemons/seamarkd/revision.txt").write_text(f"{COMMITS[version][:10]}\n")
                pip_wheel(source, source).rename(wheel)
    return wheel
