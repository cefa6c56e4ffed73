"""Huge pages for the memory that a worker allocates.

The first write to each page enters the kernel. A new process writes to all of its memory for the first time, and with
pages of 4 KiB this took a third of a run's recovery time. With ``SETTING``, malloc(3) asks for pages of 2 MiB, if the
system lets programs opt in. glibc reads it when a program starts, so forked workers inherit it from the fork server.
"""

from __future__ import annotations

import mmap
from collections.abc import Mapping, MutableMapping

VARIABLE = "GLIBC_TUNABLES"
TUNABLE = "glibc.malloc.hugetlb"
SETTING = f"{TUNABLE}=1"
SMALL_PAGE = 4096
JOBS_OWN = "SEAMARK_JOB_TUNABLES"
"""Environment variable that preserves the job's own value of ``GLIBC_TUNABLES``, if it has one."""


def with_huge_pages(env: Mapping[str, str], page_size: int = mmap.PAGESIZE) -> dict[str, str]:
    """Return `env` with huge pages enabled, unless the job sets the tunable. The started program calls `restore`."""
    own = env.get(VARIABLE)
    tunables = [own] if own else []
    # With pages of 64 KiB, as on GH200, a huge page has 512 MiB, and the heap of each process would take one.
    if TUNABLE not in (own or "") and page_size == SMALL_PAGE:
        tunables.append(SETTING)
    kept = {} if own is None else {JOBS_OWN: own}
    return {**env, **kept, VARIABLE: ":".join(tunables)}


def restore(env: MutableMapping[str, str]) -> None:
    """Undo `with_huge_pages`, so that subprocesses of the script inherit the job's original environment."""
    env.pop(VARIABLE, None)
    if JOBS_OWN in env:
        env[VARIABLE] = env.pop(JOBS_OWN)
