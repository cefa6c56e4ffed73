#!/usr/bin/env python3
"""Runs the tests with each pair of Python and torch that docs/start/install.md names. Do this before a release.

Each pair gets a temporary clone of the last commit, with an environment of its own: 7 GB, 20 to 35 minutes on 2 cores.
A Python that is not in the PATH comes from conda-forge, with micromamba.
"""

from __future__ import annotations

import argparse
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[1]
EXAMPLES = """\
examples:
  scripts/torch-versions.py                          all pairs
  scripts/torch-versions.py 2.8.0 2.10               these versions of torch
  scripts/torch-versions.py --gpus 2.15              also on GPUs; simulated ones need a torch for CUDA 13
  python3.12 scripts/torch-versions.py 2.7.1         with another Python
  scripts/torch-versions.py --python env/bin/python  this Python, and a new installation of its torch
  TMPDIR=/scratch scripts/torch-versions.py          with the temporary clones on another disk

The exit code is 0 if all pairs pass, 1 if one does not, and 2 for wrong arguments.
"""


class Pair(NamedTuple):
    python: str
    """A version, or the path of the program."""
    torch: str
    scripts: tuple[str, ...] = ("test.sh", "test-gpu.sh")
    numpy: str | None = None
    """By default, the latest release."""


PAIRS = (
    Pair((ROOT / ".python-version").read_text().strip(), "2.16"),
    Pair("3.14", "2.14", ("test-gpu.sh",)),  # It has ProcessGroupNCCL, which the newest torch lacks.
    Pair("3.12", "2.6", ("test.sh",), numpy="1.26"),  # The simulated GPUs need a torch for CUDA 13.
)


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, epilog=EXAMPLES, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("versions", nargs="*", metavar="VERSION", help="of torch")
    parser.add_argument("--python", action="append", default=[], metavar="PATH", help="use this environment's versions")
    parser.add_argument("--gpus", action="store_true", help="with named versions, also run the tests on GPUs")
    options = parser.parse_args()
    scripts = ("test.sh", "test-gpu.sh") if options.gpus else ("test.sh",)
    pairs = [Pair(sys.executable, version, scripts) for version in options.versions]
    for python in options.python:
        if not os.access(python, os.X_OK):
            parser.error(f"--python {python}: there is no such program")
        if not (version := output_of(python, "import torch; print(torch.__version__.partition('+')[0])")):
            parser.error(f"--python {python}: it can't import torch")
        pairs.append(Pair(os.path.abspath(python), version, scripts))
    # An exception ends the script, so that its processes and directories are removed.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda number, _: sys.exit(128 + number))

    failures = {pair: failed_steps(pair) for pair in pairs or PAIRS}
    print("\n== Results")
    for pair, failed in failures.items():
        result = f"FAILED: {', '.join(failed)}" if failed else f"passed: {', '.join(pair.scripts)}"
        print(f"Python {pair.python}, torch {pair.torch}: {result}")
    return 1 if any(failures.values()) else 0


def failed_steps(pair: Pair) -> list[str]:
    print(f"== Python {pair.python}, torch {pair.torch}", flush=True)
    with tempfile.TemporaryDirectory(prefix="seamark-") as directory:
        place = Path(directory)
        place.chmod(0o755)  # Some tests run programs as another user.
        if not (python := find_python(pair.python, place)):
            return [f"there is no Python {pair.python}: put python{pair.python} or micromamba into the PATH"]
        # This also replaces a constraint in pip's settings, which may hide the newest torch.
        pins = [f"torch=={pair.torch}.*"]
        if pair.numpy:
            pins.append(f"numpy=={pair.numpy}.*")
        (place / "constraints").write_text("\n".join(pins))
        scripts = place / "seamark/scripts"
        variables = {"PYTHON": python, "PIP_CONSTRAINT": str(place / "constraints")}
        is_cloned = succeeds("git", "-c", "advice.detachedHead=false", "clone", "--quiet", ROOT, scripts.parent)
        if not (is_cloned and succeeds(scripts / "install.sh", "dev", **variables)):
            return ["the installation"]
        # With CI=true, test-gpu.sh fails if it has no GPUs to test.
        commands = {
            "test.sh": (scripts / "provision.sh", "postgresql", "--", scripts / "test.sh", "--tier=1", "--tier=2"),
            "test-gpu.sh": (scripts / "test-gpu.sh",),
        }
        return [name for name in pair.scripts if not succeeds(*commands[name], CI="true", PYTHON=python)]


def find_python(wanted: str, place: Path) -> str | None:
    if os.path.isabs(wanted):
        return wanted
    found = subprocess.run([ROOT / "scripts/find-python.sh", wanted], capture_output=True, text=True).stdout.strip()
    if found:
        return os.path.realpath(found)  # The containers of some tests would lack a link in another directory.
    create = ("micromamba", "create", "--yes", "--quiet", "--override-channels", "--channel", "conda-forge")
    if shutil.which("micromamba") and succeeds(*create, "--prefix", place / "python", f"python={wanted}"):
        return str(place / "python/bin/python")
    return None


def output_of(python: str, code: str) -> str:
    return subprocess.run([python, "-c", code], capture_output=True, text=True).stdout.strip()


def succeeds(*command: str | Path, **variables: str) -> bool:
    with subprocess.Popen(command, env=os.environ | variables, process_group=0, stdin=subprocess.DEVNULL) as process:
        try:
            return process.wait() == 0
        finally:
            if process.returncode is None:
                os.killpg(process.pid, signal.SIGINT)  # At this signal, pytest ends the jobs of its tests.


if __name__ == "__main__":
    sys.exit(main())
