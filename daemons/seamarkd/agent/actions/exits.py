"""Reports each exit of a worker or TCPStore server to the agent's rules once, with exit status and log tail."""

from __future__ import annotations

import logging
import signal
import time
from collections.abc import Callable
from pathlib import Path

from msgspec.structs import replace

from seamark._base.oom_kills import OomKills
from seamark._protocol.messages import OTHER_END, AbortJob
from seamark._worker.user_stops import QUIT_REASON
from seamarkd.agent.actions.checkpoints import CheckpointNews
from seamarkd.agent.actions.keeper_answers import KeeperError, ProcessHandle, ProcessInfo
from seamarkd.agent.actions.orphans import Orphan
from seamarkd.agent.actions.progress import reached
from seamarkd.agent.actions.running_jobs import AgentContext, RunningJob
from seamarkd.agent.host.error_files import take_error
from seamarkd.agent.host.log_files import failure_log
from seamarkd.agent.keeper.base.memory import DEBUGGER_QUIT, has_flag
from seamarkd.agent.keeper.base.processes import is_dying
from seamarkd.agent.keeper.base.requests import STORE_SLOT
from seamarkd.agent.rules.effects import ToCoordinator
from seamarkd.agent.rules.state import Worker
from seamarkd.agent.rules.workers import hung_at_exit
from seamarkd.common.worker_exits import UNKNOWN_STATUS, launcher_status

log = logging.getLogger(__name__)

OOM_LOOK_INTERVAL = 1.0


class Exits:
    """Handles the exits of this node's workers and TCPStore servers.

    Args:
        context: the agent's shared state.
        oom_kills: whether the kernel has killed a process for lack of memory.
        news: tells the coordinator about new checkpoints, which restore the job's restart budget.
        errors: the file to which a worker may write the exception that ends it.
    """

    def __init__(
        self, context: AgentContext, oom_kills: OomKills, news: CheckpointNews, errors: Callable[[str, str], Path]
    ) -> None:
        self._core, self._jobs, self._tasks, self._perform = context
        self._oom_kills = oom_kills
        self._news = news
        self._errors = errors

    def exited(self, job: str, ended: ProcessInfo) -> None:
        """Handles an exit reported by the fork server or an ``Orphan``. An exit may be reported repeatedly."""
        running = self._jobs.get(job)
        if running is None or ended.status is None:
            return
        known = self._core.node.knows(job, ended.incarnation)
        if ended.hung:
            incomplete = ended.status == 0 and bool(ended.unfinished)
            self._perform(hung_at_exit(job, ended.slot, ended.incarnation, ended.hung, incomplete=incomplete))
        if ended.slot == STORE_SLOT:
            self._store_exited(job, running, ended, ended.status)
        else:
            self._worker_exited(job, running, ended, ended.status)
            if ended.status != 0 and known and not running.ending:
                self._tasks.spawn(self._news.look(job))
        if (ended.slot == STORE_SLOT or not known) and not running.ending:
            self._tasks.spawn(self.acknowledge(job, ended.slot, ended.incarnation))

    def _store_exited(self, job: str, running: RunningJob, ended: ProcessInfo, status: int) -> None:
        if running.store_handle is not None and running.store_handle.process.incarnation == ended.incarnation:
            running.store_handle.close()
            running.set_store(None)
        if ended.incarnation == running.store and not running.ending:
            log.warning("job %s: the TCPStore service ended with status %d, starting another", job, status)
            self._perform(self._core.stores.exited(job))

    def _worker_exited(self, job: str, running: RunningJob, ended: ProcessInfo, status: int) -> None:
        worker = running.workers.pop(ended.incarnation, None)
        in_hand, worked, rank_failure = None, True, ""
        if worker is None:
            running.early_exits.add(ended.incarnation)
        else:
            page = worker.launched.page
            in_hand, worked = page.in_hand, page.got_somewhere
            running.was_tracked = running.was_tracked or page.tracked
            if (are_interrupted := worker.launched.are_interrupted()) is not None:
                running.is_interrupted = are_interrupted
            rank = worker.launched.failure
            failure = (rank[0].rank, rank[0].pid, rank[1]) if rank and rank[0].pid != ended.pid else None
            status, rank_failure = launcher_status(status, failure, is_interrupted=running.is_interrupted)
            # Before the exit itself, whose consequences depend on this.
            self._perform([ToCoordinator(reached(job, page))])
            worker.close()
            if status != 0 and has_flag(running.memory, DEBUGGER_QUIT):
                # Also if this is another rank, which may fail before the one with the debugger has exited.
                self._perform([ToCoordinator(AbortJob(job, ended.slot, ended.incarnation, QUIT_REASON, OTHER_END))])
        if not running.workers:
            running.emptied.set()
        path = running.logs.pop(ended.incarnation, None)
        error = take_error(self._errors(job, ended.incarnation))
        now = time.monotonic()
        self._perform(
            self._core.workers.exited(
                now,
                job,
                ended.incarnation,
                status,
                ended.at if ended.at is not None else now,
                str(path or ""),
                self._failure_log(path, error, rank_failure) if status != 0 else [],
                discarded=ended.discarded,
                oom_kill=status == -signal.SIGKILL and self._oom_kills.rose(),
                in_hand=in_hand,
                worked=worked,
            )
        )

    def look_at_oom_kills(self) -> float:
        """Forgets the kills for memory that have hit no worker. Returns the seconds until the next look."""
        self._oom_kills.look(self._all_live)
        return OOM_LOOK_INTERVAL

    def _all_live(self) -> bool:
        workers = [worker for _, running in self._jobs.items() for worker in running.workers.values()]
        pids = [worker.handle.process.pid for worker in workers]
        pids += [rank.listed.pid for worker in workers for rank in worker.launched.living()]
        return not any(worker.launched.failure for worker in workers) and not any(map(is_dying, pids))

    def unseen(self, job: str, worker: Worker) -> None:
        """Reports a worker that exited while neither its fork server nor an agent was running."""
        status = UNKNOWN_STATUS if worker.status is None else worker.status
        path = self._jobs[job].logs.pop(worker.incarnation, None)
        error = take_error(self._errors(job, worker.incarnation))
        tail = self._failure_log(path, error) if status != 0 else []
        now = time.monotonic()
        self._perform(self._core.workers.exited(now, job, worker.incarnation, status, now, str(path or ""), tail))

    def _failure_log(self, path: Path | None, error: str, rank: str = "") -> list[str]:
        if path is None:
            return []
        if self._jobs.directories.answers(str(path.parent)):
            spool = self._jobs.spools.get(path) if self._jobs.spools else None
            return failure_log(path, error, rank, spool.address if spool else "")
        return [f"its log can't be read, because {path.parent} does not answer"]

    async def acknowledge(self, job: str, slot: str, incarnation: str) -> None:
        """Tells the fork server that it can forget this exit."""
        running = self._jobs.get(job)
        if running is None or running.ending:
            return
        keeper = await running.keeper
        try:
            await keeper.acknowledge(slot, incarnation)
        except KeeperError as error:
            # An earlier keeper had started the process, and was killed.
            if error.code != "unknown_process":
                raise

    def watch_orphan(self, job: str, running: RunningJob, handle: ProcessHandle) -> None:
        """Monitors a process directly for its exit, because its fork server is gone."""
        incarnation = handle.process.incarnation

        def exited(status: int) -> None:
            del running.orphans[incarnation]
            worker = running.workers.get(incarnation)
            discarded = worker is not None and worker.watch.page.discarded
            self.exited(job, replace(handle.process, status=status, at=time.monotonic(), discarded=discarded))

        running.orphans[incarnation] = Orphan(handle, exited)

    def watch_orphans(self, job: str, running: RunningJob) -> None:
        """Monitors all of a job's processes directly, after the job's fork server was killed."""
        living = [worker.handle for worker in running.workers.values()]
        living += [running.store_handle] if running.store_handle is not None else []
        for handle in living:
            if handle.process.incarnation not in running.orphans:
                self.watch_orphan(job, running, handle)
