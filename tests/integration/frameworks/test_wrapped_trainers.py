"""``fit`` and ``train`` under ``Wrapper`` give the results of torchrun, also after in-process restarts."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from support.checkout import PROGRAMS
from support.standalone import FRAMEWORKS, standalone, torchrun

pytestmark = [pytest.mark.long, pytest.mark.inprocess, pytest.mark.timeout(400)]

SCRIPT = PROGRAMS / "wrapped_trainers.py"


def results_in(home: Path) -> dict[str, object]:
    return {path.name: json.loads(path.read_text()) for path in home.glob("result of *")}


@pytest.fixture(scope="module")
def plain(tmp_path_factory: pytest.TempPathFactory) -> dict[str, object]:
    home = tmp_path_factory.mktemp("plain")
    torchrun(SCRIPT, str(home), "plain")
    results = results_in(home)
    assert len(results) == 4
    return results


@pytest.mark.parametrize("options", [(), ("--auto-resume",)], ids=str)
def test_failures_change_no_result(tmp_path: Path, plain: dict[str, object], options: tuple[str, ...]) -> None:
    home = tmp_path / "out"
    faults = ["raise:1:3", "kill:0:9", "term:1:14", "raise:0:end"]
    options = ("--nproc-per-node", "2", "--max-restarts", "10", *FRAMEWORKS, *options)
    with standalone(tmp_path, *options, script=SCRIPT, arguments=(str(home), "wrapped", *faults)) as run:
        assert run.finish(300.0) == 0, run.text() + run.logs()
        assert "DIFFERENT" not in run.text()
    assert len(list(home.glob("fault *"))) == 2 * len(faults)
    assert results_in(home) == plain
    assert not list(home.rglob("_seamark")), "the state only serves to resume"
