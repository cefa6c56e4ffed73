"""A run over shards under Slurm whose node is lost: the next job goes on, on another node."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from seamarkd.coordinator.storage.reader import open_read_only
from support.checkout import ROOT
from support.slurm import cluster
from support.standalone import wait_for
from support.suite import free_ports

pytestmark = [
    pytest.mark.long,
    pytest.mark.inprocess,
    pytest.mark.waits,
]

EXAMPLE = ROOT / "examples" / "slurm_suite.sbatch"
SHARDS = 40
SCRIPT = """
import pathlib, sys, time
import seamark

out = pathlib.Path(sys.argv[1])
for shard in seamark.shards("d", size=40, shard_size=1):
    while shard.number >= 20 and not out.with_name("lost").exists():
        time.sleep(0.1)
    (out / f"{shard.number}.{shard.lease_id}").touch()
    shard.complete()
"""


def test_another_node_goes_on_with_the_shards_of_a_lost_one(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    script, out, books = tmp_path / "work.py", tmp_path / "out", tmp_path / "books"
    script.write_text(SCRIPT)
    out.mkdir()
    books.mkdir()
    copy = books / "work.db"

    def done() -> dict[int, int]:
        if not copy.exists():
            return {}
        with open_read_only(copy, copy=True) as found:
            return {shard: lease for one in found.shards("work").datasets for shard, lease in one.done}

    with cluster(tmp_path_factory.mktemp("s")) as slurm:

        def submit(node: str) -> int:
            options = ("--nodes=1", f"--nodelist={node}", "--no-requeue", f"--output={tmp_path}/{node}.out")
            run = ("--independent", "--nproc-per-node=2", "--preload=none", f"--log-dir={tmp_path}/{node}")
            work = (f"--books={books}", str(script), str(out))
            # Both nodes are this host, and the first one's daemons may still have theirs.
            env = {"SEAMARK_PORT": str(free_ports(1)[0]), "TMPDIR": str(tmp_path)}
            env["PATH"] = f"{Path(sys.executable).parent}:{slurm.env['PATH']}"
            return slurm.submit(*options, str(EXAMPLE), *run, *work, **env)

        submit("n1")
        wait_for("a copy with some shards", lambda: len(done()) > SHARDS // 4)
        slurm.lose_node("n1")
        before = done()
        assert len(before) < SHARDS
        (tmp_path / "lost").touch()
        job = submit("n2")
        wait_for("its end", lambda: slurm.job(job)["JobState"] not in ("PENDING", "RUNNING", "COMPLETING"))
        text = (tmp_path / "n2.out").read_text()
        assert slurm.job(job)["ExitCode"] == "0:0", text
        assert "resumes the previous run of this name" in " ".join(text.split())
        slurm.start_node("n1")
    after = done()
    assert len(after) == SHARDS
    assert after.items() >= before.items(), "what was copied is not done again"
