"""A rank is killed behind the first part of a batch that was too large for the memory."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from support.standalone import Run, standalone

SCRIPT = """
import os, pathlib, signal, sys
import seamark

home = pathlib.Path(sys.argv[1])
done, killed = (home / "samples").open("a", buffering=1), home / "killed"
for shard in seamark.shards("inputs", size=100, shard_size=10):
    for batch in shard.batches(8):
        if 33 in batch.indices and len(batch.indices) > 4:
            raise MemoryError
        for sample in batch.indices.tolist():
            print(sample, file=done)
        shard.checkpoint(batch.index)
        if shard.number == 3 and not killed.exists():
            killed.touch()
            os.kill(os.getpid(), signal.SIGKILL)
    shard.complete()
"""


OPTIONS = ("--independent", "--nproc-per-node", "2", "--preload", "none")


def given(home: Path) -> dict[str, Any]:
    """The script, and where it writes."""
    script = home / "script.py"
    script.write_text(SCRIPT)
    return {"script": script, "arguments": (str(home),)}


def samples(home: Path, run: Run) -> list[int]:
    """What was worked on until the end."""
    assert run.finish() == 0, run.text() + run.logs()
    assert (home / "killed").exists()
    return sorted(map(int, (home / "samples").read_text().split()))


@pytest.mark.integration
def test_the_other_parts_are_worked_on_and_the_first_is_not_again(tmp_path: Path) -> None:
    with standalone(tmp_path, *OPTIONS, **given(tmp_path)) as run:
        assert samples(tmp_path, run) == list(range(100))
        assert [one["kind"] for one in run.why()["decisions"]] == ["oom", "transient"]
