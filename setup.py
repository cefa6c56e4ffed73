"""Finds the packages of both source roots, and writes the commit into what is built. All else is in setup.cfg."""

from __future__ import annotations

import sys
from pathlib import Path

from setuptools import find_packages, setup
from setuptools.command.build_py import build_py
from setuptools.command.sdist import sdist

sys.path.insert(0, str(Path(__file__).parent / "daemons"))
from seamarkd.revision import BUILT, revision


class BuildPython(build_py):
    """The modules, and the commit beside them."""

    def run(self) -> None:
        super().run()
        if not self.editable_mode:
            (Path(self.build_lib) / "seamarkd" / BUILT).write_text(f"{revision()}\n")


class SourceArchive(sdist):
    """The sources, and the commit among them, for a wheel that is built from the archive."""

    def make_release_tree(self, base_dir: str, files: list[str]) -> None:
        super().make_release_tree(base_dir, files)
        (Path(base_dir) / "daemons" / "seamarkd" / BUILT).write_text(f"{revision()}\n")


setup(
    packages=find_packages("client") + find_packages("daemons"),
    cmdclass={"build_py": BuildPython, "sdist": SourceArchive},
)
