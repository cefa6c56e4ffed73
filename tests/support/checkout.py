"""Where the files of this checkout are."""

from pathlib import Path

ROOT = Path(__file__).parents[2]
PROGRAMS = ROOT / "tests" / "programs"
CACHE = ROOT / ".cache"
"""What test runs keep for later ones. Git ignores it."""
