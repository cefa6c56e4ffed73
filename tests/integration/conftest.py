"""What the integration tests share."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.installations import build_wheel
from support.reference_runs import computed_once
from support.standalone import PACE, standalone


@pytest.fixture
def directory() -> Iterator[Path]:
    """Even shorter than ``tmp_path``, for sockets with long paths below it."""
    path = Path(tempfile.mkdtemp(prefix="seamark-"))
    yield path
    shutil.rmtree(path)


@pytest.fixture(scope="session")
def undisturbed(tmp_path_factory: pytest.TempPathFactory) -> str:
    """The digest of a run on four ranks that nothing happened to; the processes of pytest-xdist share it."""
    return computed_once(tmp_path_factory, "undisturbed", _train)


def _train(home: Path) -> str:
    with standalone(home, "--nproc-per-node", "4", arguments=PACE) as run:
        assert run.finish() == 0, run.text() + run.logs()
        (digest,) = run.digests()
        assert run.incidents() == []
        began = {report["sha256"] for rank in range(4) for report in run.reports(rank) if report["event"] == "resumed"}
    assert len(began) == 1, "all ranks begin equal"
    assert digest not in began, "a digest tells what was learned"
    return digest


@pytest.fixture(scope="session")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The wheel of this checkout."""
    return Path(computed_once(tmp_path_factory, "wheel", build_wheel))
