"""Loops of ``seamark.track`` are equal after kills, with and without the wrapper, and repeat no finished step."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.torch_versions import with_skips
from support.verifying import check

pytestmark = pytest.mark.inprocess

PRELOADED, NOT_PRELOADED = (), ("--preload", "none")
EQUAL = {
    "fsdp": (PRELOADED, "all ranks killed in step 16: resumed at step 16", "7 tracked values"),
    "by_epochs wrapped": (PRELOADED, "all ranks killed in step 19: resumed at step 19", "in the first 24 steps"),
    "plain": (NOT_PRELOADED, "all ranks killed in step 16: resumed at step 16", "1 tracked value"),
    "untracked_schedule wrapped": (PRELOADED, "all ranks killed in step 16: resumed at step 16"),
    "sum_in_a_variable": (PRELOADED, "all ranks killed in step 16: resumed at step 16"),
}


@pytest.mark.long
@pytest.mark.timeout(400)  # Without a preload, each new rank imports torch.
@pytest.mark.parametrize("name", with_skips(EQUAL))
def test_equal(tmp_path: Path, name: str) -> None:
    options, *sentences = EQUAL[name]
    check(tmp_path, "with_track.py", name, 0, "EQUAL bit by bit", *sentences, options=options)
