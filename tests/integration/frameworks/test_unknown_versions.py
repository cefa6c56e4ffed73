"""A trainer that its adapter does not fit is protected like the loop of any package."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from support.failure_suite import ADAPTERS, SCRIPTS, results, run_job, spans
from support.unchanged_scripts import train_plainly

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]


@pytest.mark.parametrize("framework", ["transformers", "lightning"])
def test_it_resumes_after_a_kill_with_the_result_of_torchrun(tmp_path: Path, framework: str, monkeypatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    known = ADAPTERS[framework]
    unknown = known._replace(command=[SCRIPTS / "unknown_version.py", framework])
    terminal = run_job(tmp_path, unknown, tmp_path / "out", "update:29")
    assert "auto-resume is attached to the loop at" in terminal, terminal
    assert not re.search("differs|falls back|internal error", terminal), terminal
    plain = train_plainly(tmp_path / "plain", known.command)
    assert results(tmp_path / "out") == results(plain)
    _, resumed = spans(tmp_path / "out", plain, 0)
    assert resumed.start > 0
