"""A pytest plugin that says how test files run beside each other under pytest-xdist."""

from __future__ import annotations

import fcntl
from pathlib import Path
from typing import IO

import pytest

ALONE = pytest.StashKey[set[Path]]()
LOCK = pytest.StashKey[IO[str]]()


@pytest.hookimpl(tryfirst=True)
def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """Four files at a time, because many tests mostly wait. One file, or a run with ``-s``, needs no workers."""
    first, *others = {argument.partition("::")[0] for argument in config.args}
    return 0 if (first.endswith(".py") and not others) or config.getoption("capture") == "no" else 4


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """The files that mostly wait come first, and those that run alone come last."""
    alone = config.stash[ALONE] = {item.path for item in items if item.get_closest_marker("alone")}
    items.sort(key=lambda item: (item.path in alone, not item.get_closest_marker("waits")))


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item, nextitem: pytest.Item | None):
    """A file with a test that is marked ``alone`` runs beside no other. Its wait counts towards no timeout."""
    config = item.config
    if not hasattr(config, "workerinput"):
        return (yield)
    if LOCK not in config.stash:
        config.stash[LOCK] = Path(config.getoption("basetemp")).with_name("running").open("a+")
        fcntl.lockf(config.stash[LOCK], fcntl.LOCK_EX if item.path in config.stash[ALONE] else fcntl.LOCK_SH)
    try:
        return (yield)
    finally:
        if nextitem is None or nextitem.path != item.path:
            config.stash[LOCK].close()
            del config.stash[LOCK]
