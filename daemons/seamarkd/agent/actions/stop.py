"""Stopping a worker, or a whole job with its store and its fork server."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import signal
import time

from seamark._base.environment import SAVE_PERIODS
from seamark._base.job_settings import SAVE_TIMEOUT
from seamarkd.agent.actions.checkpoints import CheckpointNews
from seamarkd.agent.actions.exits import Exits
from seamarkd.agent.actions.hang_stacks import NO_ANSWER, HangFinder
from seamarkd.agent.actions.keeper_answers import KeeperError
from seamarkd.agent.actions.orphans import Orphan
from seamarkd.agent.actions.running_jobs import AgentContext, RunningJob
from seamarkd.agent.host.open_checkpoints import wait_for_checkpoints
from seamarkd.agent.keeper.base.memory import ON_OTHER_HOSTS, has_closing_order, has_flag, has_save_order
from seamarkd.agent.rules.effects import StopJobHere
from seamarkd.agent.rules.workers import note
from seamarkd.common.worker_exits import STOP_MARGIN

log = logging.getLogger(__name__)

SKIPPED = "the emergency checkpoint was skipped, as requested"


class Stopper:
    """Stops workers and jobs of one node.

    Args:
        context: the agent's shared state.
        exits: watches processes whose fork server is gone.
        news: tells the coordinator about new checkpoints. They count when it decides whether to restart the job.
    """

    def __init__(self, context: AgentContext, exits: Exits, news: CheckpointNews) -> None:
        self._core, self._jobs, self._tasks, self._perform = context
        self._hangs = HangFinder(context.core, context.perform, context.tasks.spawn)
        self._exits = exits
        self._news = news
        self._hand_over = asyncio.Lock()

    async def signal(self, job: str, incarnation: str, signum: int, *, group: bool = True) -> None:
        """Signals a worker, or its whole process group; does nothing if the worker has ended."""
        running = self._jobs.get(job)
        if running is None:
            return
        if incarnation not in running.workers:
            await running.recovered.wait()
        worker = running.workers.get(incarnation)
        if worker is None:
            return
        if incarnation in running.orphans:
            running.orphans[incarnation].signal(signum, group=group)
            return
        keeper = await running.keeper
        await keeper.signal(worker.handle.process.slot, incarnation, signum, group=group)

    async def end_worker(self, job: str, incarnation: str, grace: float) -> None:
        """Sends SIGTERM, and SIGKILL ``grace`` seconds later if the worker must still end. Grace 0: only SIGKILL."""
        if grace:
            if self._core.node.is_leaving(job):
                self._tasks.spawn(self._tell_writer(job, grace=grace))
            # Not to the whole group: if the workers of a DataLoader end, the training fails before it has saved.
            await self.signal(job, incarnation, signal.SIGTERM, group=False)
            await asyncio.sleep(grace)
            if not self._core.node.must_end(job, incarnation):
                return
        # The keeper checks the incarnation, so this can't hit another process.
        await self.signal(job, incarnation, signal.SIGKILL)

    async def stop(self, order: StopJobHere) -> None:
        """Stops a job as ordered, and reports that it has stopped."""
        running = self._jobs.get(order.job)
        if running is not None:
            if order.hangs:
                await self._ask_where(order.job, running)
            if order.patience:
                await running.recovered.wait()
            if order.patience and running.workers:
                running.emptied.clear()
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(running.emptied.wait(), order.patience)
            if not order.final and not order.grace:
                workers = running.workers.values()
                launched = [rank.listed.pid for worker in workers for rank in worker.launched.living()]
                await wait_for_checkpoints([*launched, *(worker.handle.process.pid for worker in workers)])
            # Orphans get SIGTERM, and can save only together with the other ranks.
            interrupt = order.interrupt and not running.orphans
            for worker in running.workers.values():
                worker.launched.is_interrupted |= interrupt
            await self.end_job(order.job, running, order.grace, final=order.final, interrupt=interrupt)
            if order.final:
                self._jobs.remove(order.job)
            else:
                await self._news.look(order.job)
        self._perform(self._core.stopped(time.monotonic(), order.job, final=order.final))

    async def _complete_hand_over(self, job: str, running: RunningJob, grace: float) -> None:
        """Lets a job restart whose workers have left their state with other nodes, once their processes are gone."""
        known = self._core.node.jobs.get(job)
        if known is None or known.workers or not has_flag(running.memory, ON_OTHER_HOSTS):
            return
        # Two final stops may come together, and the fork server answers no request before the writer's end after one.
        async with self._hand_over:
            if not running.ending and not self._core.stops.has_handed_over(job):
                await self.end_job(job, running, grace, final=False)
                self._perform(self._core.stops.handed_over(job))

    async def end_grace(self, job: str) -> None:
        """Kills the workers of a job that is being stopped. Its emergency checkpoint is still written."""
        if (running := self._jobs.get(job)) is None:
            return
        stops = [self._stop_orphans(job, running, 0.0)]
        if running.keeper.done() and not running.keeper.cancelled() and running.keeper.exception() is None:
            stops.append(running.keeper.result().end_grace())
        await asyncio.gather(*stops)

    async def skip_save(self, job: str) -> None:
        """Cancels the emergency checkpoint of a job that is being stopped."""
        await self._tell_writer(job, skip=True)

    async def save_while_waiting(self, job: str, *, waits: bool) -> None:
        """Starts or cancels the emergency checkpoint of a job that waits for a host."""
        await self._tell_writer(job, waiting=waits)

    async def set_save_limit(self, job: str, *, is_unlimited: bool) -> None:
        """Lifts or restores the time limit of an emergency checkpoint that makes progress."""
        await self._tell_writer(job, unlimited=is_unlimited)

    def must_save(self, job: str, running: RunningJob) -> bool:
        """Whether the job's snapshots must be saved before their memory is freed."""
        return self._core.stops.wants_save(job) and has_save_order(running.memory)

    async def _tell_writer(self, job: str, **fields: object) -> None:
        running = self._jobs.get(job)
        if running is not None and has_save_order(running.memory):
            await (await asyncio.shield(running.keeper)).tell_writer(**fields)

    def _note(self, job: str, text: str) -> None:
        self._perform([note(job, f"{job}/0", "agent", text)])

    def _note_unsaved(self, job: str, why: str) -> None:
        self._note(job, f"the emergency checkpoint of node {self._core.node.name} may be missing: {why}")

    async def _ask_where(self, job: str, running: RunningJob) -> None:
        await asyncio.gather(
            *(
                self._hangs.ask_where(job, incarnation, worker.handle.process.pid, worker.watch.page, NO_ANSWER)
                for incarnation, worker in running.workers.items()
                if worker.watch.page.in_plain_loop
            ),
            *(
                self._hangs.ask_launched(job, incarnation, worker.launched, NO_ANSWER)
                for incarnation, worker in running.workers.items()
            ),
        )

    async def end_job(
        self, job: str, running: RunningJob, grace: float, *, final: bool = True, interrupt: bool = False
    ) -> None:
        """Stops all of a job's workers with SIGTERM, or SIGINT if ``interrupt``, and SIGKILL after ``grace`` seconds.

        With ``final``, also stops the TCPStore server and the fork server.
        """
        if final:
            await self._complete_hand_over(job, running, grace)
        if final and running.orphans and self.must_save(job, running):
            # The keeper does not know these workers, and would tell the writer too early that all have ended.
            self._tasks.spawn(self._tell_writer(job, grace=grace))
            own = running.workers.keys() - running.orphans.keys()
            stops = [self._stop_keeper(job, running, grace, final=False)] if own else []
            await asyncio.gather(*stops, self._stop_orphans(job, running, grace))
        await asyncio.gather(
            self._stop_keeper(job, running, grace, final=final, interrupt=interrupt),
            self._stop_orphans(job, running, grace),
        )
        # Again: the keeper may have been killed while it stopped them. The store ends last.
        await self._stop_orphans(job, running, grace)
        # The store has nothing to save, and ends by SIGKILL alone.
        await self._stop_orphans(job, running, 0.0, store=final)
        if final:
            if self._core.stops.skips_save(job) and has_save_order(running.memory):
                self._note(job, SKIPPED)
            running.let_go()
        else:
            running.close_workers()

    async def _stop_orphans(self, job: str, running: RunningJob, grace: float, *, store: bool = False) -> None:
        left = [orphan for orphan in running.orphans.values() if store or orphan.handle is not running.store_handle]
        await asyncio.gather(*(self._stop_orphan(job, orphan, grace) for orphan in left))

    @staticmethod
    async def _stop_orphan(job: str, orphan: Orphan, grace: float) -> None:
        try:
            await orphan.stop(grace)
        except OSError as error:
            log.error("job %s: can't stop process %d: %s", job, orphan.handle.process.pid, error)

    async def _stop_keeper(
        self, job: str, running: RunningJob, grace: float, *, final: bool, interrupt: bool = False
    ) -> None:
        await running.recovered.wait()
        connecting = running.keeper
        known = self._core.node.jobs.get(job)
        seconds = SAVE_TIMEOUT.read_or_default(known.spec.env) if final and known else 0.0
        succeeded = final and self._core.stops.has_succeeded(job)
        if final and (self.must_save(job, running) or (succeeded and has_closing_order(running.memory))):
            # A keeper that replaces a killed one may still be starting.
            await asyncio.wait([connecting], timeout=seconds + STOP_MARGIN)
            seconds *= SAVE_PERIODS
        # If two stops come together, the first one tells the user.
        tells = final and not running.ending and self.must_save(job, running)
        if final and not connecting.done() and not running.adopted:
            # The keeper still imports torch, which takes seconds, and has started no process.
            running.ending = True
            connecting.cancel()
            await asyncio.wait([connecting])
            if tells:
                self._note_unsaved(job, "its fork server was killed, and the replacement was not ready in time")
            return
        if connecting.cancelled():
            return
        try:
            keeper = await connecting
            running.ending = final
            # A tracked job has its state in the hosts' memory, and stands still until its old ranks have ended.
            hasty = (running.tracked or running.was_tracked) and (not final or self._core.node.draining != "")
            save = self._core.stops.wants_save(job)
            left = await keeper.stop(
                grace,
                final=final,
                hasty=hasty,
                save=save,
                save_timeout=seconds,
                interrupt=interrupt,
                succeeded=succeeded,
            )
        except (KeeperError, OSError) as error:
            if running.keeper_ended:
                # The job's end and the agent's own end came together, and the other one was first.
                return
            log.error("job %s: can't stop the workers: %s", job, error)
            if tells:
                self._note_unsaved(job, str(error))
            running.ending = final
            self._exits.watch_orphans(job, running)
            return
        running.keeper_ended = final
        if keeper.unsaved and succeeded:
            self._note(job, f"the state of the finished run may stay on node {self._core.node.name}: {keeper.unsaved}")
        elif keeper.unsaved:
            self._note_unsaved(job, keeper.unsaved)
        if left:
            log.error("job %s: processes that not even SIGKILL ended: %s", job, left)
