"""Huge pages for the memory that a worker allocates.

The first write to each page enters the kernel. A new process writes to all of its memory for the first time, and with
pages of 4 KiB this took a third of the recovery of a training. With ``SETTING``, malloc(3) asks for pages of 2 MiB, if
the system leaves that to its programs. glibc reads it when a program starts, so forked workers have it from the keeper.
"""

from __future__ import annotations

from collections.abc import Mapping, MutableMapping

VARIABLE = "GLIBC_TUNABLES"
TUNABLE = "glibc.malloc.hugetlb"
SETTING = f"{TUNABLE}=1"
JOBS_OWN = "SEAMARK_JOB_TUNABLES"
"""The job's own value of the variable, if it has one."""


def with_huge_pages(env: Mapping[str, str]) -> dict[str, str]:
    """The environment to start a program with, which then calls `restore`. A job may set the tunable itself."""
    own = env.get(VARIABLE)
    tunables = [own] if own else []
    if TUNABLE not in (own or ""):
        tunables.append(SETTING)
    kept = {} if own is None else {JOBS_OWN: own}
    return {**env, **kept, VARIABLE: ":".join(tunables)}


def restore(env: MutableMapping[str, str]) -> None:
    """Gives the environment of the job back: programs that a script starts must not inherit another one."""
    env.pop(VARIABLE, None)
    if JOBS_OWN in env:
        env[VARIABLE] = env.pop(JOBS_OWN)
