"""``torchrun --rdzv-backend seamark`` on a host without a suite."""

from __future__ import annotations

from pathlib import Path

import pytest

from seamarkd.torchrun_handler import lighthouse_variables


def test_without_a_suite_the_message_names_the_cure(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path / "run"))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    with pytest.raises(RuntimeError, match=r"--rdzv-backend seamark needs a running Seamark cluster.*seamark up"):
        lighthouse_variables()
