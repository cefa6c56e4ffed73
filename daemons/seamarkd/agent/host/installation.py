"""Whether an upgrade has replaced the Seamark of a job whose fork server has no copy of it."""

from __future__ import annotations

import asyncio
import os
import subprocess
import time
from pathlib import Path

import seamark
from seamark._base.scheduling import unhurried
from seamark._protocol.messages import JobSpec

WHERE = "import importlib.util as util; spec = util.find_spec('seamark'); print(spec and spec.origin or '')"
TIMEOUT = 20.0


async def was_replaced(spec: JobSpec, keeper_start: int, *, is_older: bool) -> bool:
    """Whether the job's Seamark was installed after its fork server began. True also if that can't be found out.

    Args:
        spec: the job, whose interpreter may have another Seamark than this agent, or none.
        keeper_start: as in ``ProcessId``.
        is_older: the fork server is of an earlier release than this agent.
    """
    age = time.clock_gettime(time.CLOCK_BOOTTIME) - keeper_start / os.sysconf("SC_CLK_TCK")
    try:
        return await asyncio.to_thread(_was_replaced, spec, time.time() - age, is_older)
    except (OSError, subprocess.SubprocessError):
        return True


def _was_replaced(spec: JobSpec, since: float, is_older: bool) -> bool:
    command = [spec.python, "-P", "-c", WHERE]
    with unhurried():
        done = subprocess.run(
            command,
            env=spec.env,
            cwd=spec.cwd,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=TIMEOUT,
            check=True,
        )
    origin = os.fsdecode(done.stdout.rstrip(b"\n").rpartition(b"\n")[2])
    if not origin:
        return False
    # The times of files don't show an upgrade that has renamed a directory above them, or changed a symlink.
    if is_older and Path(origin).samefile(seamark.__file__):
        return True
    # Installers may preserve mtime, but can't preserve ctime.
    return any(path.stat().st_ctime > since for path in Path(origin).parent.rglob("*.py"))
