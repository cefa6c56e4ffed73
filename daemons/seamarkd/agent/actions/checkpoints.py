"""Finds a job's newest complete checkpoint, whichever library wrote it. A new checkpoint resets the restart budget.

The agent scans the directory when a restart is charged to the budget. The scan is read-only and runs on a thread,
because the file system may hang.

A single file is judged by its content, not its name: ``torch.save`` (and Lightning) write a zip archive that ends with
a directory, and a safetensors header gives the file's length. A multi-file checkpoint is complete when the file that is
written last exists (``LAST_FILES``). Logs and caches are ignored.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import re
import struct
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

from seamark._protocol.messages import JobProgress
from seamarkd.agent.actions.running_jobs import RunningJobs

PATIENCE = 5.0
"""Maximum seconds that a job's restart waits for the scan of its checkpoint directory."""


class CheckpointNews:
    """Tells the coordinator about new checkpoints of one node's jobs.

    Args:
        jobs: the jobs that run here.
        directory: returns a job's checkpoint directory, or an empty string if it is not known.
        tell: sends a message to the coordinator.
    """

    def __init__(self, jobs: RunningJobs, directory: Callable[[str], str], tell: Callable[[JobProgress], None]) -> None:
        self._jobs = jobs
        self._directory = directory
        self._tell = tell
        self._looking: dict[str, asyncio.Future[None]] = {}

    async def look(self, job: str) -> None:
        """Scans for the job's newest checkpoint and reports it. Concurrent calls share one scan."""
        directory = self._directory(job) if self._jobs.get(job) is not None else ""
        if not directory:
            return
        looking = self._looking.get(job)
        if looking is None:
            looking = self._looking[job] = asyncio.get_running_loop().create_future()
            threading.Thread(
                target=self._look, args=(job, directory, looking), name="seamark-look", daemon=True
            ).start()
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(asyncio.shield(looking), PATIENCE)

    def _look(self, job: str, directory: str, looking: asyncio.Future[None]) -> None:
        finished_at = newest_checkpoint(Path(directory))

        def tell() -> None:
            del self._looking[job]
            looking.set_result(None)
            if finished_at is not None:
                self._tell(JobProgress(job, {}, {}, checkpointed_ago=max(0.0, time.time() - finished_at)))

        with contextlib.suppress(RuntimeError):  # the loop has ended
            looking.get_loop().call_soon_threadsafe(tell)


MAX_DEPTH = 4
"""Maximum directory depth to scan. Runs, versions, steps and ranks may each add a level."""
MAX_ENTRIES = 100_000
MAX_TRIED = 1_000
"""Maximum number of candidate files to open, newest first."""
IGNORED = re.compile(r"cache|^tmp|\.tmp$|\.incomplete$|^\.git$|^__pycache__$", re.IGNORECASE)
"""Matches the names of caches, temporary files and other entries that the scan skips."""
LAST_FILES = (
    (re.compile(r"^checkpoint-\d+$"), "trainer_state.json"),
    (re.compile(r"^checkpoint_\d+$"), "random_states_0.pkl"),
)
"""The file that transformers and Accelerate write last, by the name of the checkpoint's directory."""
DISTRIBUTED = ".metadata"
"""The file that torch.distributed.checkpoint writes last."""
ARCHIVE, PICKLE, ARCHIVE_END = b"PK\x03\x04", b"/data.pkl", b"PK\x05\x06"
ARCHIVE_END_BYTES = 22
LONGEST_HEADER = 100_000_000
"""Maximum size of a safetensors header in bytes, as defined by safetensors itself."""


class Found(NamedTuple):
    """A file that may be a checkpoint, or the last file of one."""

    finished_at: float
    """The file's modification time as a Unix timestamp."""
    path: str
    proven: bool
    """Whether the file's name identifies it as the last file of a checkpoint."""


def newest_checkpoint(directory: Path) -> float | None:
    """Returns the Unix time at which the newest complete checkpoint was finished, or None if there is none.

    Args:
        directory: the job's checkpoints, each a file or a directory. It may be missing.
    """
    found = sorted(_candidates(str(directory)), reverse=True)
    return next(
        (checkpoint.finished_at for checkpoint in found[:MAX_TRIED] if checkpoint.proven or _is_whole(checkpoint.path)),
        None,
    )


def _candidates(top: str) -> Iterator[Found]:
    left = MAX_ENTRIES
    waiting = [(top, 0)]
    while waiting and left > 0:
        directory, depth = waiting.pop()
        try:
            with os.scandir(directory) as entries:
                inside = {entry.name: entry for entry in entries if not IGNORED.search(entry.name)}
        except OSError:
            # The job has removed an old checkpoint.
            continue
        left -= len(inside)
        if depth < MAX_DEPTH:
            waiting += [(child.path, depth + 1) for child in inside.values() if child.is_dir(follow_symlinks=False)]
        last = next((last for name, last in LAST_FILES if name.search(os.path.basename(directory))), "")
        if not last and any(name.endswith(".distcp") for name in inside):
            last = DISTRIBUTED
        if last:
            inside = {last: inside[last]} if last in inside else {}
        for entry in inside.values():
            try:
                if entry.is_file(follow_symlinks=False):
                    yield Found(entry.stat(follow_symlinks=False).st_mtime, entry.path, last != "")
            except OSError:
                continue


def _is_whole(path: str) -> bool:
    try:
        with open(path, "rb") as file:
            size, head = os.fstat(file.fileno()).st_size, file.read(512)
            if head.startswith(ARCHIVE):
                return PICKLE in head and _at(file.fileno(), size - ARCHIVE_END_BYTES).startswith(ARCHIVE_END)
            return _is_whole_safetensors(head, size, file.fileno())
    except OSError:
        return False


def _at(descriptor: int, place: int) -> bytes:
    return os.pread(descriptor, ARCHIVE_END_BYTES, max(0, place))


def _is_whole_safetensors(head: bytes, size: int, descriptor: int) -> bool:
    if len(head) < 10 or head[8:9] != b"{":
        return False
    (length,) = struct.unpack("<Q", head[:8])
    if not 2 <= length <= min(size - 8, LONGEST_HEADER):
        return False
    try:
        tensors = json.loads(os.pread(descriptor, length, 8))
        ends = [tensor["data_offsets"][1] for name, tensor in tensors.items() if name != "__metadata__"]
        return bool(8 + length + max(ends, default=0) == size)
    except (ValueError, KeyError, TypeError, IndexError, AttributeError):
        return False
