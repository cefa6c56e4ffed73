"""Samples that end whoever runs them, each in its own way: they are left out and named, and all others are done."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.standalone import TORCH, standalone

SCRIPT = """
import ctypes, os, pathlib, sys
import seamark

BAD = {
    33: lambda: ctypes.string_at(0),
    71: os.abort,
    118: lambda: os._exit(3),
    152: lambda: {}["no such key"],
    187: lambda: [][33],
}
done = pathlib.Path(sys.argv[1], "samples").open("a", buffering=1)

def load(indices):
    if sys.argv[2] == "loader" and 33 in indices:
        ctypes.string_at(0)
    return indices

def work(indices):
    if sys.argv[2] == "loop":
        for sample in BAD.keys() & set(indices.tolist()):
            BAD[sample]()
    print(*indices, file=done)

if sys.argv[2] == "loader":
    from torch.utils.data import DataLoader

    dataset = seamark.ShardDataset("inputs", size=200, shard_size=10, batch_size=5, load=load)
    # Unless it is forked, a worker runs this script again.
    for batch in filter(None, DataLoader(dataset, batch_size=None, num_workers=1, multiprocessing_context="fork")):
        with batch:
            work(batch.indices)
else:
    for shard in seamark.shards("inputs", size=200, shard_size=10):
        # Of another size at each attempt: what is left out are samples, and no numbers of batches.
        for batch in shard.batches(5 if shard.attempt == 1 else 4):
            work(batch.indices)
            shard.checkpoint(batch.index)
        shard.complete()
"""

PRELOAD = {"loop": "none", "loader": TORCH[1]}


@pytest.mark.integration
@pytest.mark.parametrize(("way", "bad"), [("loop", [33, 71, 118, 152, 187]), ("loader", [33])])
def test_only_the_samples_that_end_their_process_are_left_out(way: str, bad: list[int], tmp_path: Path) -> None:
    script = tmp_path / "script.py"
    script.write_text(SCRIPT)
    options = ("--independent", "--nproc-per-node", "2", "--preload", PRELOAD[way])
    with standalone(tmp_path, *options, script=script, arguments=(str(tmp_path), way)) as run:
        assert run.finish() == 0, run.text() + run.logs()
        decisions = run.why()["decisions"]
        assert [one["action"] for one in decisions].count("Quarantine") == len(bad)
        assert len(decisions) == 4 * len(bad)
        samples = set(map(int, (tmp_path / "samples").read_text().split()))
        left_out = set(range(200)) - samples
        assert left_out == set(bad)
        assert run.text().count("(samples ") == len(bad)


HANGS = """
import signal
import seamark

for shard in seamark.shards("inputs", size=4, shard_size=1):
    if shard.index == 1:
        signal.pause()
    shard.complete()
"""


@pytest.mark.integration
def test_a_worker_that_hangs_in_a_shard_is_ended_and_replaced_and_the_shard_fails(tmp_path: Path) -> None:
    script, config = tmp_path / "script.py", tmp_path / "runtime.toml"
    script.write_text(HANGS)
    config.write_text("attempt_timeout = 1\ntimeout_retries = 1\nmax_delay = 0\n")
    options = ("--independent", "--preload", "none", "--runtime-config", str(config))
    with standalone(tmp_path, *options, script=script) as run:
        assert run.finish() == 1, run.text() + run.logs()
        assert "3 of 4 shards done, 1 failed (1)" in run.text()
        story = run.why()
        assert [one["kind"] for one in story["decisions"]] == ["timeout", "timeout"]
        causes = [one["failures"][0]["cause"]["text"] for one in story["incidents"]]
        assert len(causes) == 2
        assert all("took longer than 1 s (attempt_timeout)" in cause for cause in causes), causes
        assert f'File "{script}", line 7 in <module>' in run.logs(), "where it hung"
