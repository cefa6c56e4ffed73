"""A program that opens a database with release 0.1.0."""

from __future__ import annotations

FIRST_RELEASE = """
import sys
from pathlib import Path
from seamarkd.coordinator.manifest import Manifest
Manifest(Path(sys.argv[1])).close()
"""
