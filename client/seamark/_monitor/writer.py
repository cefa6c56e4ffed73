"""Runs the writer of a rank's emergency checkpoint (``seamark._storage.last_save``), as a fork server does per host."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable

from seamark._base import environment as names
from seamark._base.job_settings import SAVE_TIMEOUT
from seamark._worker.host.host_memory import SAVE_ORDER, HostMemory


class RankWriter:
    """Manages the process that writes one rank's emergency checkpoint. ``report`` prints a message."""

    def __init__(self, memory: int | None, rank: int, report: Callable[[str], None]) -> None:
        self._memory, self._rank, self._report = memory, rank, report
        self._process: subprocess.Popen[bytes] | None = None

    def begin(self) -> None:
        """Starts the writer process if a checkpoint was requested. Call it when the rank is about to exit for good."""
        if self._memory is None or self._process:
            return
        try:
            if HostMemory(self._memory).groups_with(SAVE_ORDER):
                options = ["--print"] if self._rank == 0 else []
                self._process = subprocess.Popen(
                    [sys.executable, "-P", "-m", "seamark._storage.last_save", *options],
                    stdin=subprocess.PIPE,
                    pass_fds=[self._memory],
                    start_new_session=True,
                    env=os.environ | {names.MEMORY_FD: str(self._memory), names.ALONE: "1"},
                )
        except OSError as error:
            self._report(f"can't start writing the emergency checkpoint: {error}")

    def finish(self, *, has_succeeded: bool) -> None:
        """Waits for the writer after the last child has exited, starting it first if the child failed."""
        if not has_succeeded:
            self.begin()
        process, self._process, self._memory = self._process, None, None
        if process is None:
            return
        try:
            process.communicate(timeout=(seconds := SAVE_TIMEOUT.read_or_default(os.environ)))
        except subprocess.TimeoutExpired:
            process.kill()
            self._report(
                f"the emergency checkpoint did not finish within {seconds:g} s: check the storage, or raise "
                f"{SAVE_TIMEOUT}"
            )
        if process.returncode:
            self._report(f"the emergency checkpoint may be missing: its writer ended with {process.returncode}")
