"""Keeps the memory of a job whose master is gone, so that the next master's job need not wait for storage.

The job's agent goes on with the emergency checkpoint until the next job is placed on this host. So the state is saved
as usual if that never happens.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import time
from collections.abc import Callable

from seamark._base.environment import MEMORY_FD, for_helper
from seamark._protocol.messages import JobSpec
from seamarkd.common.job_identity import as_earlier_job
from seamarkd.standalone import POLL, JoinedAgent

CHECK = "seamark._storage.usable_memory"
CHECK_TIMEOUT = 20.0
"""Seconds for the storage to answer. An elastic job waits 30 s for its hosts."""


class FormerJob:
    """A job on this host whose master is gone or leaves.

    Attributes:
        identity: what the next master needs to continue it.
        outputs: what its processes write to.
    """

    def __init__(self, agent: JoinedAgent, spec: JobSpec, memory: int) -> None:
        self.identity = as_earlier_job(spec)
        self.outputs = contextlib.ExitStack()
        self._agent = agent
        self._env = spec.env
        self._memory: int | None = memory

    def check(self) -> bool:
        """Returns whether the next job may go on from the memory. This asks the storage."""
        if self._memory is None:
            return False
        env = for_helper(self._env) | {MEMORY_FD: str(self._memory)}
        try:
            subprocess.run(
                [sys.executable, "-P", "-m", CHECK],
                env=env,
                pass_fds=[self._memory],
                stdin=subprocess.DEVNULL,
                capture_output=True,
                timeout=CHECK_TIMEOUT,
                check=True,
            )
        except (OSError, subprocess.SubprocessError):
            return False
        return True

    def hand_over(self) -> int:
        """Ends the emergency checkpoint, and returns the descriptor of the memory, which the caller has to close."""
        memory = self._memory
        assert memory is not None
        self._memory = None
        self._agent.skip_save()
        return memory

    def wait_for_save(self, gives_up: Callable[[], bool]) -> bool:
        """Waits for the end of the emergency checkpoint, and returns False if ``gives_up`` was true before."""
        while not self._agent.has_ended and not gives_up():
            time.sleep(POLL)
        return self._agent.has_ended

    def wait_for_end(self) -> None:
        """Blocks until the job's processes have ended. Their emergency checkpoint gets its usual time limit."""
        self._agent.set_save_limit(is_unlimited=False)
        self._agent.wait_for_end()

    def close(self) -> None:
        """Releases the memory, waits for the job's processes, and then closes `outputs`."""
        with self.outputs:
            self._release()
            self.wait_for_end()

    def _release(self) -> None:
        if self._memory is not None:
            os.close(self._memory)
        self._memory = None
