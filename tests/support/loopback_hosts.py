"""Hosts for ``scripts/cluster-up.sh``: each has a loopback address, and a mock ``ssh`` gives it its own directories."""

from __future__ import annotations

import contextlib
import os
import random
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import psutil

from support.standalone import descendants_of, wait_for

SSH = """#!/usr/bin/env bash
while [[ $1 == -* ]]; do [[ $1 == -o ]] && shift; shift; done
mkdir -p "$HOSTS/$1" && cd "$HOSTS/$1" || exit 255
export HOME=$PWD
export XDG_RUNTIME_DIR=$PWD/run XDG_STATE_HOME=$PWD/state
exec bash -c "$2"
"""


class TwoHosts(NamedTuple):
    """The addresses of two hosts, and the environment in which ``ssh`` reaches them."""

    head: str
    other: str
    env: dict[str, str]


@contextlib.contextmanager
def two_hosts(home: Path) -> Iterator[TwoHosts]:
    """The hosts have their homes in ``home/hosts``. A block that succeeds must have stopped their daemons."""
    # The daemons' ports are the usual ones, so the addresses must differ from those of any other run.
    unseeded = random.SystemRandom()
    head, other = (f"127.{unseeded.randrange(1, 255)}.{unseeded.randrange(256)}.{last}" for last in (1, 2))
    (home / "hosts").mkdir()
    (home / "ssh").write_text(SSH)
    (home / "ssh").chmod(0o755)
    env = {name: value for name, value in os.environ.items() if not name.startswith("SEAMARK_")}
    env["PATH"] = f"{home}:{Path(sys.executable).parent}:{os.environ['PATH']}"
    env["HOSTS"] = str(home / "hosts")
    try:
        yield TwoHosts(head, other, env)
    except BaseException:
        # Whatever state it was left in: nobody else would end it.
        wait_for("nothing to be left", lambda: not _killed(str(home)), 20.0)
        raise
    wait_for("processes of both hosts to end", lambda: not descendants_of(str(home)), 20.0)


def _killed(marker: str) -> list[psutil.Process]:
    """Kills what there is with this directory in its environment or arguments."""
    found = descendants_of(marker)
    for process in found:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.kill()
    return found
