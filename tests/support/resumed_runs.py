"""A pytest plugin that lets a long run continue after an interruption: ``--resume=FILE``."""

from __future__ import annotations

from pathlib import Path

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    text = "record finished tests in this file, and leave out those that it has already"
    parser.addoption("--resume", type=Path, metavar="FILE", help=text)


def pytest_configure(config: pytest.Config) -> None:
    if path := config.getoption("resume"):
        config.pluginmanager.register(Record(path.absolute(), writes=not hasattr(config, "workerinput")))


class Record:
    """The tests that have ended without a failure. Under pytest-xdist, only the controller writes."""

    def __init__(self, path: Path, *, writes: bool) -> None:
        self._path, self._writes = path, writes
        self._failed: set[str] = set()
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        finished = set(self._path.read_text().splitlines())
        config.hook.pytest_deselected(items=[item for item in items if item.nodeid in finished])
        items[:] = [item for item in items if item.nodeid not in finished]

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            self._failed.add(report.nodeid)
        elif self._writes and report.when == "teardown" and report.nodeid not in self._failed:
            with self._path.open("a") as file:
                print(report.nodeid, file=file)

    def pytest_sessionfinish(self, session: pytest.Session, exitstatus: int) -> None:
        if exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and self._path.stat().st_size:
            session.exitstatus = pytest.ExitCode.OK
