"""The free memory of a job under Slurm's ``OverMemoryKill``. Only Slurm's variables and its file are there."""

from __future__ import annotations

import subprocess
import sys

import pytest

from seamark._base.free_memory import free_bytes, total_bytes

pytestmark = pytest.mark.integration


@pytest.mark.parametrize(
    ("line", "limit", "counts"),
    [
        ("JobAcctGatherParams=UsePss,OverMemoryKill", {"SLURM_MEM_PER_NODE": "200"}, True),
        ("JobAcctGatherParams=overmemorykill", {"SLURM_MEM_PER_CPU": "50", "SLURM_CPUS_ON_NODE": "4"}, True),
        ("JobAcctGatherParams=OverMemoryKill", {"SLURM_MEM_PER_NODE": "0"}, False),
        ("JobAcctGatherParams=NoOverMemoryKill # OverMemoryKill", {"SLURM_MEM_PER_NODE": "200"}, False),
    ],
)
def test_the_limit_of_a_slurm_job_counts_if_slurm_polls_it(line, limit, counts, tmp_path, monkeypatch) -> None:
    (tmp_path / "slurm.conf").write_text(f"ClusterName=one\n{line}\n")
    job = {"SLURM_JOB_ID": str(tmp_path), "SLURM_CONF": str(tmp_path / "slurm.conf")}
    for name, value in (job | limit).items():
        monkeypatch.setenv(name, value)
    rank = [sys.executable, "-c", "held = b'x' * (100 << 20); print(flush=True); open(0).read()"]
    with subprocess.Popen(rank, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        assert (total_bytes() == 200 << 20, 0 < free_bytes() < 100 << 20) == (counts, counts)
