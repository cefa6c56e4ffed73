"""Lets the healthy ranks of a job finish the checkpoints that they are writing, before a restart kills them."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import time
from collections.abc import Collection

from seamarkd.common.worker_exits import TIME_TO_FINISH_FILES

CHECKPOINT = re.compile(r"\.(pt|pth|ckpt|bin|safetensors|distcp|pkl|pickle|npy|npz|zip|tar|onnx)(\.\w+)?$")
"""Matches checkpoint file extensions. Other files, such as logs, may stay open for the whole run."""
STALLED, PAUSE = 3.0, 0.02
"""Stall timeout and polling interval in seconds. A stalled write is probably waiting for the dead rank."""


def being_written(pids: Collection[int]) -> set[tuple[str, str]]:
    """Returns the path and offset of each checkpoint that these processes have open for writing, using only /proc."""
    found = set()
    for pid in pids:
        with contextlib.suppress(OSError):
            for number in os.listdir(f"/proc/{pid}/fd"):
                with contextlib.suppress(OSError):
                    path = os.readlink(f"/proc/{pid}/fd/{number}")
                    if CHECKPOINT.search(path) and "/.seamark-" not in path:
                        with open(f"/proc/{pid}/fdinfo/{number}") as info:
                            _, position, _, flags, *_ = info.read().split()
                        found |= {(path, position)} if int(flags, 8) & os.O_ACCMODE else set()
    return found


async def wait_for_checkpoints(pids: Collection[int]) -> None:
    """Waits until the checkpoints that these processes are writing are closed or stall, or until the timeout."""
    began = changed = time.monotonic()
    paths = dict(files := being_written(pids))
    while files and time.monotonic() < min(began + TIME_TO_FINISH_FILES, changed + STALLED):
        await asyncio.sleep(PAUSE)
        before, files = files, {file for file in being_written(pids) if file[0] in paths}
        changed = changed if files == before else time.monotonic()
