"""A plugin of pytest that ends a run with the time of each test file, so that the log of CI shows where time goes."""

from __future__ import annotations

from collections import Counter

import pytest

SHORTEST = 5.0
"""Seconds. Quicker files are only counted."""


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    seconds: Counter[str] = Counter()
    for reports in terminalreporter.stats.values():
        for report in reports:
            if isinstance(report, pytest.TestReport):
                seconds[report.nodeid.partition("::")[0]] += report.duration
    slow = {path: time for path, time in seconds.most_common() if time >= SHORTEST}
    if not slow or len(seconds) == 1:
        return
    terminalreporter.section("seconds of each file, with its fixtures")
    for path, time in slow.items():
        terminalreporter.line(f"{time:7.1f} {path}")
    if len(slow) < len(seconds):
        terminalreporter.line(f"{seconds.total() - sum(slow.values()):7.1f} {len(seconds) - len(slow)} quicker files")
