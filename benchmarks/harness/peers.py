"""A virtual environment for a peer's package, so that it never meets the one the benchmark runs in.

The package has an environment of its own; torch is borrowed from the present one through a .pth file, so
that all systems run the same torch and the disk holds only one copy.
"""

from __future__ import annotations

import os
import platform
import subprocess
import sys
import sysconfig
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path

from packaging.requirements import Requirement

# torchft 0.2.0 imports what opentelemetry 1.46 no longer has, and asks for no older one.
# lm-resiliency 0.2.0 asks for a torch below 2.14, and needs nothing else that torch does not.
PIP_ARGUMENTS = {
    "torchft": ("opentelemetry-sdk<1.46", "opentelemetry-exporter-otlp-proto-http<1.46"),
    "lm-resiliency": ("--no-deps",),
}
# Its wheels ask for this glibc because of one compiled module, for CUPTI, which no benchmark loads.
NEWER_GLIBC = {"nvidia-resiliency-ext": "manylinux_2_39"}
# Release 0.7 has no in-process wrapper.
NVRX_WITH_WRAPPER = "nvidia-resiliency-ext<0.7"


class PeerUnavailable(Exception):
    """The peer could not be installed or imported; the text is the last line of what was said about it."""


@dataclass(frozen=True)
class Peer:
    """An installed peer: its interpreter, its environment's `bin`, its version."""

    python: Path
    version: str

    def script(self, name: str) -> str:
        """The path of a command that the peer installed."""
        return str(self.python.parent / name)


def default_directory(package: str) -> Path:
    """Where the environment of a package is kept between runs. It borrows torch, so it needs the same Python."""
    cache = os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache"
    return Path(cache) / "seamark" / "bench" / f"python{sysconfig.get_python_version()}" / package


def _run(*arguments: str) -> str:
    answer = subprocess.run(arguments, capture_output=True, text=True, check=False)
    if answer.returncode != 0:
        said = (answer.stderr.strip() or answer.stdout.strip() or "no message").splitlines()
        raise PeerUnavailable(said[-1])
    return answer.stdout.strip()


def _version(python: Path, package: str, module: str) -> str:
    code = f"import {module}, importlib.metadata; print(importlib.metadata.version({package!r}))"
    return _run(str(python), "-W", "ignore", "-c", code).splitlines()[-1]


def ensure(directory: Path, requirement: str, module: str) -> Peer:
    """Return the package as installed in the environment at `directory`, made and filled by pip when missing.

    `module` is imported as the proof that it works with the borrowed torch. Raises PeerUnavailable.
    """
    python, package = directory / "bin" / "python", Requirement(requirement).name
    if not python.exists():
        _run(sys.executable, "-m", "venv", str(directory))
    try:
        return Peer(python, _version(python, package, module))
    except PeerUnavailable:
        pass
    torch = find_spec("torch")
    if torch is None or torch.origin is None:
        raise PeerUnavailable("torch is not installed in the environment that runs the benchmark")
    purelib = _run(str(python), "-c", "import sysconfig; print(sysconfig.get_path('purelib'))")
    Path(purelib, "borrowed_torch.pth").write_text(f"{Path(torch.origin).parents[1]}\n")
    tag = NEWER_GLIBC.get(package)
    try:
        wanted = _wheel_for_any_glibc(python, requirement, tag, directory / "wheel") if tag else requirement
        _run(str(python), "-m", "pip", "install", "--quiet", wanted, *PIP_ARGUMENTS.get(package, ()))
    except PeerUnavailable as error:
        advice = "benchmarks/methods.md names the Python that each peer needs"
        raise PeerUnavailable(f"{error} (on Python {sysconfig.get_python_version()}; {advice})") from error
    return Peer(python, _version(python, package, module))


def _wheel_for_any_glibc(python: Path, requirement: str, tag: str, into: Path) -> str:
    """Downloads the newest wheel for this Python. On an older system, pip alone would choose an old release."""
    only = ("--no-deps", "--only-binary", ":all:", "--platform", f"{tag}_{platform.machine()}")
    _run(str(python), "-m", "pip", "download", "--quiet", *only, "--dest", str(into), requirement)
    (wheel,) = into.glob(f"*{tag}*.whl")
    return str(wheel.rename(wheel.with_name(wheel.name.replace(tag, "linux"))))
