"""Container images with one layer, as archives that ``ctr images import`` reads."""

from __future__ import annotations

import hashlib
import io
import json
import platform
import shutil
import subprocess
import sys
import sysconfig
import tarfile
from collections.abc import Mapping
from importlib import metadata
from pathlib import Path
from typing import Any

from support.checkout import ROOT
from support.sealed_host import LINKS, PATH

ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}
VENV = "/opt/venv"
PACKAGES = {
    Path("/opt/seamark/client"): ROOT / "client",
    Path("/opt/seamark/daemons"): ROOT / "daemons",
    # Without this name, the libraries would count as code of the script.
    Path("/opt/lib/site-packages"): Path(sysconfig.get_path("purelib")),
}
PYTHON = [Path(sys.base_prefix).resolve(), *Path("/etc").glob(f"python{sysconfig.get_python_version()}")]
"""Debian's standard library has a link into /etc."""
MOUNTS = {**{path: path for path in PYTHON}, **PACKAGES, Path("/opt/seamark/conf"): ROOT / "conf"}
"""What ``seamark_image`` needs besides /usr, by path in the container. A pod's volume could cover the checkout's."""
LAUNCHER = """#!{venv}/bin/python
import sys
from {module} import {function}
sys.exit({function}())
"""


def archive(files: Mapping[str, bytes | Path]) -> bytes:
    """A tar file. A name that ends with a slash is a directory for all users, and a path is the target of a link."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as tar:
        for name, content in files.items():
            entry = tarfile.TarInfo(name.strip("/"))
            entry.mode = 0o755
            if isinstance(content, Path):
                entry.type = tarfile.SYMTYPE
                entry.linkname = str(content)
                tar.addfile(entry)
            elif name.endswith("/"):
                entry.type = tarfile.DIRTYPE
                entry.mode = 0o1777
                tar.addfile(entry)
            else:
                entry.size = len(content)
                tar.addfile(entry, io.BytesIO(content))
    return buffer.getvalue()


def image(name: str, files: Mapping[str, bytes | Path], settings: Mapping[str, Any]) -> bytes:
    """An image with these files, and with settings such as ``Env``."""
    layer = archive(files)
    config = {
        "architecture": ARCHITECTURES[platform.machine()],
        "os": "linux",
        "config": settings,
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]},
    }
    manifest = [{"Config": "config.json", "RepoTags": [name], "Layers": ["layer.tar"]}]
    descriptions = {"config.json": json.dumps(config).encode(), "manifest.json": json.dumps(manifest).encode()}
    return archive({"layer.tar": layer, **descriptions})


def pause_image(name: str) -> bytes:
    """The image that holds the namespaces of a pod. It only sleeps."""
    sleep = str(shutil.which("sleep"))
    libraries = [word for word in subprocess.check_output(["ldd", sleep], text=True).split() if word.startswith("/")]
    files = {path: Path(path).read_bytes() for path in (sleep, *libraries)}
    return image(name, files, {"Entrypoint": [sleep, "infinity"]})


def seamark_image(name: str, workspace: Mapping[str, Path]) -> bytes:
    """An image with these files in its working directory, and a virtual environment whose packages are ``MOUNTS``."""
    python = Path(sys.executable).resolve()
    site_packages = sysconfig.get_path("purelib", "venv", {"base": VENV})
    files: dict[str, bytes | Path] = {
        "/tmp/": b"",
        "/etc/passwd": b"root:x:0:0::/root:/bin/sh\n",
        f"{VENV}/bin/python": python,
        f"{VENV}/pyvenv.cfg": f"home = {python.parent}\ninclude-system-site-packages = false\n".encode(),
        f"{site_packages}/mounted.pth": "".join(f"{path}\n" for path in PACKAGES).encode(),
    }
    for package in ("seamark", "supervisor"):
        for command in metadata.distribution(package).entry_points.select(group="console_scripts"):
            launcher = LAUNCHER.format(venv=VENV, module=command.module, function=command.attr)
            files[f"{VENV}/bin/{command.name}"] = launcher.encode()
    files |= {str(link): link.readlink() for link in LINKS}
    files |= {f"/workspace/{path}": file.read_bytes() for path, file in workspace.items()}
    env = [f"PATH={VENV}/bin:{PATH}", "OMP_NUM_THREADS=1", "SEAMARK_STRICT_TRANSITIONS=1"]
    return image(name, files, {"WorkingDir": "/workspace", "Env": env})
