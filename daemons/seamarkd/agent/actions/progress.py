"""Polls the workers' progress pages to report their steps and detect hangs."""

from __future__ import annotations

import time
from collections.abc import Callable
from weakref import WeakKeyDictionary, WeakSet

from msgspec.structs import replace

from seamark._base.environment import AUTO_RESUME, COMMAND
from seamark._base.passwords import without_passwords
from seamark._protocol.messages import JobProgress, Join, Message, Reached, SnapshotReport, Stall, StepTime, Welcome
from seamark._worker.activity.progress import Phase, ProgressPage
from seamarkd.agent.actions.hang_stacks import HangFinder, stalls_of
from seamarkd.agent.actions.launched_ranks import unreached_program
from seamarkd.agent.actions.running_jobs import AgentContext, RunningJob, WorkerProcess
from seamarkd.agent.rules.workers import note

PROGRESS_INTERVAL = 1.0
HANG_INTERVAL = 0.5
"""Seconds between hang checks. Timeouts are tens of seconds, and each check takes CPU time away from training."""
UNREACHED = (
    "--auto-resume can't reach into '{}', so that program runs without it. Auto-resume is loaded "
    "through PYTHONPATH: keep the existing entries, as in PYTHONPATH=src:$PYTHONPATH, and start "
    "Python without -I and -E"
)


class ProgressReader:
    """Polls the progress pages of one node's workers.

    Args:
        context: the agent's shared state.
        tell: sends a message to the coordinator.
    """

    def __init__(self, context: AgentContext, tell: Callable[[JobProgress], None]) -> None:
        self._jobs, self._node, self._perform = context.jobs, context.core.node, context.perform
        self._named: WeakSet[ProgressPage] = WeakSet()
        """Progress pages of workers already reported for launching a program without ``--auto-resume``."""
        self._finder = HangFinder(context.core, context.perform, context.tasks.spawn)
        self._tell = tell
        self._timed: WeakKeyDictionary[ProgressPage, int] = WeakKeyDictionary()
        """How many measured steps of each page were reported."""
        self._snapshots: WeakKeyDictionary[ProgressPage, SnapshotReport | None] = WeakKeyDictionary()

    def report_progress(self) -> float:
        """Reports new steps and checkpoints to the coordinator. Returns the seconds until the next poll."""
        for name, running in self._jobs.items():
            pages = {worker.handle.process.slot: worker.launched.page for worker in running.workers.values()}
            steps = {member: page.pings for member, page in pages.items()}
            checkpoints = {member: page.checkpoint for member, page in pages.items()}
            tracked = any(page.tracked for page in pages.values())
            times = {member: new for member, page in pages.items() if (new := self._new_times(page))}
            snapshots = next(filter(None, map(self._new_snapshots, pages.values())), None)
            rests = bool(pages) and all(page.is_between_loops for page in pages.values())
            stalls = self._stalls(name, running)
            told = running.tracked, running.is_between_loops, running.has_stalls
            has_changed = (tracked, rests, bool(stalls)) != told
            if (steps, checkpoints) != running.steps or has_changed or times or snapshots or stalls:
                running.has_stalls = bool(stalls)
                if any(pings and pings != running.steps[0].get(member) for member, pings in steps.items()):
                    running.stepped_at = time.monotonic()
                running.steps, running.tracked, running.is_between_loops = (steps, checkpoints), tracked, rests
                saving = {member: page.saving_ms / 1_000 for member, page in pages.items() if page.saving_ms}
                committed = {member: page.step for member, page in pages.items() if page.step}
                report = JobProgress(name, steps, checkpoints, saving=saving, committed=committed, tracked=tracked)
                self._tell(replace(report, times=times, snapshots=snapshots, between_loops=rests, stalls=stalls))
        return PROGRESS_INTERVAL

    def _stalls(self, job: str, running: RunningJob) -> dict[str, list[Stall]]:
        """Returns what the ranks of each stalled worker do, unless this agent or the lighthouse judges them."""
        known = self._node.jobs.get(job)
        if known is None or known.spec.independent:
            return {}
        found = {}
        for worker in running.workers.values():
            member = worker.handle.process.slot
            page = worker.watch.page
            is_in_wrapper = page.phase is Phase.WORKING and page.wrapped and not page.in_plain_loop
            stalls = stalls_of(member, worker.watch, worker.launched)
            if stalls and not is_in_wrapper:
                found[member] = stalls
        return found

    def _new_times(self, page: ProgressPage) -> list[StepTime]:
        self._timed[page], times = page.step_times(self._timed.get(page, 0))
        return [StepTime(*seconds) for seconds in times]

    def _new_snapshots(self, page: ProgressPage) -> SnapshotReport | None:
        # The step is read last, so that it is never behind the snapshots.
        report = SnapshotReport(page.step, *kept) if (kept := page.snapshots) else None
        before, self._snapshots[page] = self._snapshots.get(page), report
        return report if report != before else None

    def report_fault(self, join: Join) -> None:
        """Reports the progress of a worker that rejoins after a fault.

        Its page is stable until the join is answered.
        """
        running = self._jobs.get(join.job)
        worker = running.workers.get(join.incarnation) if running is not None else None
        if worker is not None and join.commit_failures:
            self._tell(reached(join.job, worker.watch.page))

    def heard(self, message: Message) -> None:
        """On ``Welcome``, tells the coordinator how long ago each job last took a step.

        A job may have lost ranks together with the previous head node.
        """
        if not isinstance(message, Welcome):
            return
        for name, running in self._jobs.items():
            if running.stepped_at is not None:
                self._tell(JobProgress(name, {}, {}, stepped_ago=time.monotonic() - running.stepped_at))

    def look_for_hangs(self) -> float:
        """Interrupts or terminates hung workers. Returns the seconds until the next check."""
        for name, running in self._jobs.items():
            for incarnation, worker in list(running.workers.items()):
                self._finder.look(name, incarnation, worker.handle.process.pid, worker.watch, worker.launched)
                self._name_unreached(name, incarnation, worker)
        return HANG_INTERVAL

    def _name_unreached(self, job: str, incarnation: str, worker: WorkerProcess) -> None:
        """Warns once if a worker has launched a torch program without the auto-resume hook.

        Such a program cannot report by itself that it takes no snapshots. Polling is sufficient, because importing
        torch takes longer than the polling interval.
        """
        found, page = self._node.find(job, incarnation), worker.launched.page
        is_waiting = found and {COMMAND, AUTO_RESUME} <= found[0].spec.env.keys() and not page.tracked
        if is_waiting and page not in self._named and (program := unreached_program(worker.watch.page)):
            self._named.add(page)
            text = UNREACHED.format(without_passwords(program))
            self._perform([note(job, worker.handle.process.slot, incarnation, text)])


def reached(job: str, page: ProgressPage) -> JobProgress:
    """Builds the progress report for a worker that has exited or left an iteration."""
    steps = max(0, page.pings - page.pings_at_entry)
    # A replica group has no call, and counts its committed steps itself.
    saved_step = page.saved_step or (0 if page.call else page.step)
    # A committed step says exactly where the rank is. Its counts would only say from where it has come.
    counts = (0, 0, 0) if saved_step == page.step != 0 else (steps, page.optimizer_steps, page.collectives)
    found = Reached(
        page.iteration,
        page.call,
        *counts,
        saved_step=saved_step,
        has_saved=page.has_saved,
        weights=page.weights,
        error=page.error,
        interrupted=page.interrupted,
        limits_itself=page.limits_itself,
        training=page.training,
        finished=page.step,
    )
    return JobProgress(job, {}, {}, reached=found, tracked=page.tracked)
