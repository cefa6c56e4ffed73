"""A checkpoint's origin and loss are read without torch."""

from __future__ import annotations

import json
import pickle
import subprocess
import sys
from fractions import Fraction

import pytest
import torch

from seamark._state.schema import entries, metadata
from seamark._storage.disk.summaries import FIELDS, summary_in_file
from seamark._storage.memory import packing
from support.released import RELEASED
from support.state_directories import new_job, state_at

WITHOUT_TORCH = "import sys; sys.modules['torch'] = None; from seamarkd.cli.main import main; sys.exit(main())"


def test_the_summaries_of_all_releases_are_what_torch_reads():
    paths = sorted(RELEASED.glob("**/step_*.pt"))
    assert paths
    for path in paths:
        saved = metadata(torch.load(path))
        assert summary_in_file(path) == {field: saved[field] for field in FIELDS if field in saved}


def test_a_file_that_torch_would_refuse_has_no_summary(tmp_path):
    torch.save(entries(attempt="a") | {"rate": Fraction(1, 3)}, tmp_path / "foreign.pt")
    with pytest.raises(pickle.UnpicklingError, match=r"fractions\.Fraction"):
        summary_in_file(tmp_path / "foreign.pt")


def test_both_formats_are_listed_without_torch(tmp_path, monkeypatch):
    assert new_job(str(tmp_path)).write(1, state_at(1) | entries(recorded_loss=(1, 0.5))) == ""
    monkeypatch.setattr(packing, "LARGE_STATE", 0)
    assert new_job(str(tmp_path)).write(2, state_at(2) | entries(recorded_loss=(2, 0.25))) == ""
    command = [sys.executable, "-c", WITHOUT_TORCH, "checkpoints", "list", "--json", tmp_path]
    rows = json.loads(subprocess.check_output(command))
    found = [(row["step"], row["has_shares"], row["is_complete"], row["loss"]) for row in rows]
    assert found == [(1, False, True, 0.5), (2, True, True, 0.25)]
