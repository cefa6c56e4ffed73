"""Stops a standalone job on a preemption notice, as on SIGTERM but with the notice's grace period."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable
from functools import partial

from seamark._protocol.messages import JobStatus, StopJob
from seamarkd.agent.host.preemption_notice import Notice, watch_this_host
from seamarkd.cli.run.job_signals import SHORTEST_GRACE
from seamarkd.exit_codes import SUCCEEDED, TERMINATED
from seamarkd.remote.client import ANSWER_TIMEOUT, DaemonClient
from seamarkd.remote.errors import RefusedError, UnreachableError

REPEAT_AFTER = 0.2


def until_notice(follow: Callable[[], int], source: str, address: str, job: str, grace: float | None) -> int:
    """Calls ``follow``, and stops the job if a preemption notice arrives meanwhile.

    Returns the exit code from ``follow``, or the exit code for SIGTERM if a notice ended the job.

    Args:
        follow: submits the job, and follows it to its end.
        source: the value of ``agent.preemption_notice``.
        address: the address of the job's coordinator.
        job: the job's name.
        grace: the value of ``--shutdown-timeout``.
    """
    noticed, ended = threading.Event(), threading.Event()

    def stop(notice: Notice) -> None:
        noticed.set()
        seconds = notice.grace if grace is None else max(grace, SHORTEST_GRACE)
        request = partial(
            StopJob, job=job, reason=notice.why, grace=seconds, preempted=grace is None, master_leaves=True
        )
        with DaemonClient(address) as coordinator:
            # The request is repeated, because the job may not have been submitted yet.
            while not ended.is_set():
                with contextlib.suppress(RefusedError, UnreachableError):
                    coordinator.ask(request, JobStatus, ANSWER_TIMEOUT)
                ended.wait(REPEAT_AFTER)

    with contextlib.closing(watch_this_host(source, stop)):
        try:
            code = follow()
        finally:
            ended.set()
    return TERMINATED if noticed.is_set() and code != SUCCEEDED else code
