"""How many threads a worker gets by default."""

from __future__ import annotations

import math
from pathlib import Path

import pytest

from seamarkd.agent.actions.start_workers import threads_per_worker
from seamarkd.agent.host.processors import cpu_quota
from support.cgroup_files import put
from support.job_specs import job_spec

V1 = "4:memory:/other\n3:cpuset:/other\n2:cpu,cpuacct:/a/b\n0::/"


def v1(directory: str, quota: int) -> dict[str, str]:
    return {f"{directory}/cpu.cfs_quota_us": f"{quota}\n", f"{directory}/cpu.cfs_period_us": "50000\n"}


@pytest.mark.parametrize(
    ("cgroup", "files", "quota"),
    [
        ("0::/a/b", {}, math.inf),
        ("0::/a/b", {"a/b/cpu.max": "max 100000\n"}, math.inf),
        ("0::/a/b", {"a/b/cpu.max": "250000 100000\n"}, 2.5),
        ("0::/a/b", {"a/b/cpu.max": "800000 100000\n", "a/cpu.max": "150000 50000\n"}, 3),
        ("0::/a/b", {"a/c/cpu.max": "100000 100000\n"}, math.inf),
        ("0::/", {"cpu.max": "400000 100000\n"}, 4),
        (V1, v1("cpu/a/b", -1), math.inf),
        (V1, v1("cpu/a/b", -1) | v1("cpu/a", 300_000), 6),
        (V1, v1("cpu", 25_000), 0.5),
        (V1, v1("cpu/other", 25_000), math.inf),
    ],
)
def test_the_cpu_quota_is_the_lowest_of_a_cgroup_and_its_ancestors(
    tmp_path: Path, cgroup: str, files: dict[str, str], quota: float
) -> None:
    for name, text in files.items():
        put(tmp_path, name, text=text)
    assert cpu_quota(cgroup, tmp_path) == quota


@pytest.mark.parametrize(
    ("processors", "ranks", "asked", "threads"), [(64, 8, "", 8), (7.5, 2, "", 3), (0.5, 1, "", 1), (2, 2, "5", 5)]
)
def test_a_worker_gets_its_share_of_the_processors(processors: float, ranks: int, asked: str, threads: int) -> None:
    assert threads_per_worker(job_spec(nproc_per_node=ranks, env={"OMP_NUM_THREADS": asked}), processors) == threads
