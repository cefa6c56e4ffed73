"""Forwards SIGUSR1 and SIGUSR2 from a job's launcher to the local ranks that have a handler for them."""

from __future__ import annotations

import signal
from collections.abc import Callable
from pathlib import Path

from msgspec.structs import replace

from seamark._protocol.messages import JobSignalled, SignalJob
from seamarkd.agent.rules.effects import Effect, SignalWorker, ToCoordinator
from seamarkd.agent.rules.state import Node

REMEMBERED = 100
"""How many answers are kept. A repeated request gets the same answer, and no rank gets the signal twice."""


def handles(pid: int, signum: int) -> bool:
    """Whether a process has a handler for this signal; False if there is no such process."""
    try:
        status = Path(f"/proc/{pid}/status").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return False
    caught = next(line for line in status.splitlines() if line.startswith("SigCgt:"))
    return bool(int(caught.split()[1], 16) >> (signum - 1) & 1)


class Signals:
    """Forwards user signals to one node's workers.

    Args:
        node: whose workers get them.
        handles: whether a process has a handler for a signal.
    """

    def __init__(self, node: Node, handles: Callable[[int, int], bool] = handles) -> None:
        self._node = node
        self._handles = handles
        self._answers: dict[str, JobSignalled] = {}

    def give(self, order: SignalJob) -> list[Effect]:
        """Sends a signal to each rank once.

        Ranks without a handler don't get it: the signal would end them, and the job would restart.
        """
        answer = self._answers.get(order.signal_id)
        if answer is not None:
            return [ToCoordinator(replace(answer, request=order.request))]
        signum = signal.Signals[order.signal]
        job = self._node.jobs.get(order.job)
        workers = job.workers.values() if job else ()
        living = [worker for worker in workers if worker.process.pid and not (worker.lost or worker.end_ordered)]
        handling = [worker for worker in living if self._handles(worker.process.pid, signum)]
        answer = JobSignalled(
            order.request, order.job, order.signal_id, len(handling), len(living) - len(handling), self._node.name
        )
        self._answers[order.signal_id] = answer
        if len(self._answers) > REMEMBERED:
            del self._answers[next(iter(self._answers))]
        signals = [
            SignalWorker(order.job, worker.member, worker.incarnation, signum, group=False) for worker in handling
        ]
        return [*signals, ToCoordinator(answer)]
