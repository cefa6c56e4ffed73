"""A pytest plugin that chooses tests by their tier. The folder of a test decides its tier."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.checkout import ROOT

TIERS = {
    "conformance": 1,
    "e2e": 1,
    "unit": 1,
    "simulation": 2,
    # These unit tests train models, import frameworks, or need PostgreSQL.
    "unit/client/auto/loops": 2,
    "unit/client/auto/trainers": 2,
    "unit/client/checkpointing": 2,
    "unit/client/engine": 2,
    "unit/client/live": 2,
    "unit/client/tracking": 2,
    "unit/coordinator/storage": 2,
    "unit/repository": 2,
}
"""By folder in ``tests``; the innermost one counts. Any folder named ``smoke`` has tier 2, and all others tier 3."""


def tier_of(file: Path) -> int:
    """The tier of a test file, whose path is relative to ``tests``."""
    if "smoke" in file.parts:
        return 2
    return next((TIERS[str(folder)] for folder in file.parents if str(folder) in TIERS), 3)


def pytest_addoption(parser: pytest.Parser) -> None:
    text = "run only this tier, and can be repeated; by default all tiers with paths or --long, and otherwise tier 1"
    parser.addoption("--tier", type=int, choices=(1, 2, 3), action="append", help=text)


def chosen_tiers(config: pytest.Config) -> list[int]:
    # scripts/test-gpu.sh names its folder through the setting testpaths.
    has_paths = config.args_source is pytest.Config.ArgsSource.ARGS or config.args != ["tests"]
    takes_all = has_paths or config.getoption("long")
    return config.getoption("tier") or ([1, 2, 3] if takes_all else [1])


def pytest_report_header(config: pytest.Config) -> str:
    return f"tiers: {', '.join(map(str, chosen_tiers(config)))}"


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Files of other tiers are not even imported, which would take longer than many tests."""
    if collection_path.is_file() and collection_path.is_relative_to(ROOT / "tests"):
        return tier_of(collection_path.relative_to(ROOT / "tests")) not in chosen_tiers(config) or None
    return None
