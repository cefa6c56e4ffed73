"""The wheel of release 0.1.0, and a program that opens a database with it."""

from __future__ import annotations

from support.checkout import ROOT

WHEEL = ROOT / "tests" / "released" / "0.1.0" / "seamark-0.1.0-py3-none-any.whl"
FIRST_RELEASE = """
import sys
from pathlib import Path
from seamarkd.coordinator.manifest import Manifest
Manifest(Path(sys.argv[1])).close()
"""
