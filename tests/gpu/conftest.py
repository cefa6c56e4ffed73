"""What the tests on GPUs share. ``scripts/test-gpu.sh`` runs them, on real GPUs or on simulated ones."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import gpu_report
import pytest
import torch

from support import standalone


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "gpus(count): needs so many GPUs; a test without the marker needs one")
    config.addinivalue_line("markers", "simulated: runs only on simulated GPUs")
    config.addinivalue_line("markers", "slow: left out by scripts/first-gpu-run.sh")
    config.addinivalue_line("markers", "release: one of the few that scripts/test-release.sh has time for")


def pytest_runtest_setup(item: pytest.Item) -> None:
    needed = max((marker.args[0] for marker in item.iter_markers("gpus")), default=1)
    if (found := torch.cuda.device_count()) < needed:
        pytest.skip(f"needs {needed} GPUs" if found else "needs a GPU: scripts/test-gpu.sh simulates some")
    if item.get_closest_marker("simulated") and not gpu_report.SIMULATED:
        pytest.skip("runs only on simulated GPUs")


@pytest.fixture
def home(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Short, because sockets are in it: the path of a Unix socket has 107 bytes at most."""
    return tmp_path_factory.mktemp("g")


@pytest.fixture(autouse=True)
def _restart_times(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Adds the restarts of the test's standalone jobs to pytest's results, from which the report is made."""
    jobs: list[Path] = []
    monkeypatch.setattr(standalone.Standalone, "state_directories", jobs)
    yield
    request.node.user_properties += gpu_report.restarts(jobs)
