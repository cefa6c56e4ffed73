"""The agent's shell: puts its parts together, and carries out the effects that the rules return (``rules/core.py``)."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import secrets
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import zmq

from seamark._base.environment import LIGHTHOUSE_ADDRESS, LIGHTHOUSE_EVENTS, SECURITY_KEYS
from seamark._base.oom_kills import OomKills, own_counter
from seamark._protocol.keys import Key
from seamark._protocol.messages import JobSpec, NodeGpus, NodesProbed, RankReport
from seamarkd.agent.actions.answer_logs import LogAnswers
from seamarkd.agent.actions.checkpoints import CheckpointNews
from seamarkd.agent.actions.exits import Exits
from seamarkd.agent.actions.job_code import CodeChecks
from seamarkd.agent.actions.keepers import Keepers, Predecessor
from seamarkd.agent.actions.probe_nodes import unreachable
from seamarkd.agent.actions.progress import ProgressReader
from seamarkd.agent.actions.recovery import Recovery
from seamarkd.agent.actions.running_jobs import AgentContext, RunningJobs, Tasks
from seamarkd.agent.actions.sockets import AgentSockets
from seamarkd.agent.actions.start_store import StoreStarter
from seamarkd.agent.actions.start_workers import WorkerStarter
from seamarkd.agent.actions.stop import Stopper
from seamarkd.agent.actions.warm_spares import WarmSpares
from seamarkd.agent.health import HealthChecks
from seamarkd.agent.host.availability import Availability
from seamarkd.agent.host.held_gpus import watch_gpus
from seamarkd.agent.host.leftovers import Leftovers
from seamarkd.agent.host.log_limits import LogLimits, LogWatch
from seamarkd.agent.host.log_spool import LogSpools
from seamarkd.agent.host.state_directory import JobRecords
from seamarkd.agent.rules.core import Agent
from seamarkd.agent.rules.effects import (
    AnswerLogs,
    Effect,
    EndGrace,
    EndWorker,
    ForgetExit,
    Introduce,
    Probe,
    Remember,
    SaveWhileWaiting,
    SignalWorker,
    SkipSave,
    StartKeeper,
    StartStore,
    StartWorker,
    StopJobHere,
    TellImports,
    TellWorkers,
    ToCoordinator,
    ToLighthouse,
    ToWorker,
    WarmUp,
    WatchWorker,
)
from seamarkd.common.worker_exits import PREEMPTION_GRACE
from seamarkd.config.slots import AgentGpus

log = logging.getLogger(__name__)

ENDING_INTERVAL, MASTER_INTERVAL = 0.01, 1.0
REPORT_TIMEOUT = 2.0
"""Seconds that an exiting agent waits for the other daemons to acknowledge that its workers have exited."""


class AgentShell:
    """An agent that serves one node.

    Args:
        context: the process's ZeroMQ context.
        node: the node's name.
        slots: how many workers the node takes.
        run_directory: private directory of its sockets.
        state: private directory of the records that the next start of this agent reads; by default the run directory.
        lighthouse, events, coordinator: the addresses of the other daemons.
        host: the address under which other nodes reach this one.
        epoch: rises with every start of this node's agent; its fork servers obey the highest.
        linger: seconds that its fork servers wait for another agent when this one is gone; None: forever.
        key: the agent's key for TCP; None sends in the clear.
        keys: the directory with the keys of a Manager or a listener in a worker; None without keys.
        logs: how much of the workers' output is kept.
        health: the checks that must pass before this node takes workers.
        gpus: the GPUs that jobs get; by default each job's own environment decides.
        stdin: rank 0 gets the standard input of this process.
        spools: take the workers' output, if the jobs end with this process.
        local_command: the job as it was started on this host, if each host has its own ``seamark run``.
        predecessor: the job of the previous master, if that job continues it.
    """

    def __init__(
        self,
        context: zmq.Context[Any],
        *,
        node: str,
        slots: int,
        run_directory: Path,
        state: Path | None = None,
        lighthouse: str,
        events: str,
        coordinator: str,
        host: str,
        epoch: int,
        linger: float | None,
        key: Key | None = None,
        keys: Path | None = None,
        logs: LogLimits = LogLimits(),  # noqa: B008 - frozen
        health: HealthChecks = HealthChecks(),  # noqa: B008 - frozen
        gpus: AgentGpus = AgentGpus(),  # noqa: B008 - frozen
        stdin: bool = False,
        spools: LogSpools | None = None,
        local_command: JobSpec | None = None,
        predecessor: Predecessor | None = None,
    ) -> None:
        self.core = core = Agent(node, lambda: secrets.token_hex(8))
        self._host = host
        self.slots = slots
        self._gpus = NodeGpus(list(gpus.names), list(gpus.variables)) if gpus.known else None
        state = state or run_directory
        records = JobRecords(state / "jobs", standalone=linger == 0.0)
        self._records = records.read()
        self._log_watch = LogWatch(logs.max_bytes, logs.jobs_directory)
        self._tasks = Tasks()
        self._jobs = RunningJobs(core.node, records, self._log_watch, logs.jobs_directory, spools)
        self._availability = Availability(core.node, self._perform, health, state / "draining")
        self._sockets = sockets = AgentSockets(
            context,
            core,
            self._perform,
            address=f"ipc://{run_directory}/agent",
            lighthouse=lighthouse,
            events=events,
            coordinator=coordinator,
            key=key,
        )
        sockets.local_command = local_command
        self.name_taken = sockets.name_taken
        self._log_answers = LogAnswers(node, logs.jobs_directory, self._log_watch.readers, sockets.send_to_coordinator)
        parts = AgentContext(core, self._jobs, self._tasks, self._perform)
        oom_kills = OomKills(own_counter(Path("/proc/self/cgroup").read_text()))
        news = CheckpointNews(self._jobs, lambda job: core.node.spec(job).checkpoint_dir, sockets.send_to_coordinator)
        self._exits = exits = Exits(parts, oom_kills, news, records.error_file)
        leftovers = Leftovers(sockets.address, run_directory, [record.job.name for record in self._records])
        for job in sorted(leftovers.jobs):
            log.warning(
                "job %s has processes on this node but no record: they will be killed before the job starts here again",
                job,
            )
        self._keepers = keepers = Keepers(
            parts,
            exits,
            directory=run_directory,
            epoch=epoch,
            linger=linger,
            leftovers=leftovers,
            gpus=gpus,
            code_directory=records.code,
            stdin=stdin,
            predecessor=predecessor,
        )
        self._code = CodeChecks(parts, records, sockets.send_to_coordinator)
        self._workers = WorkerStarter(
            parts,
            keepers,
            exits,
            self._code,
            limits=logs,
            address=sockets.address,
            records=records,
            # For a Manager or a listener in a worker.
            defaults={LIGHTHOUSE_ADDRESS: lighthouse, LIGHTHOUSE_EVENTS: events},
            # The job's value is a path on the host from which the job was submitted.
            overrides={SECURITY_KEYS: str(keys)} if keys is not None else {},
            gpus=gpus,
        )
        keepers.worker_environment = self._workers.any_environment
        self._spares = WarmSpares(parts, keepers, self._workers)
        self._stores = StoreStarter(parts, keepers, exits, host, sockets.address)
        self._stopper = Stopper(parts, exits, news)
        self._recovery = Recovery(parts, keepers, exits, self._workers, self._stores)
        self._progress = ProgressReader(parts, sockets.send_to_coordinator)
        sockets.on_join = self._progress.report_fault
        sockets.on_coordinator += [self._code.on_coordinator_message, self._progress.heard]

    async def start(self) -> None:
        """Recovers the jobs of an earlier run of this agent, and introduces itself to the other daemons.

        Raises:
            NotThisHostError: the agent can't listen on the host that it was given.
        """
        await asyncio.gather(*(self._recovery.recover(record) for record in self._records))
        # After the recovery: the agent would refuse workers that it doesn't know, and they would end.
        await self._sockets.start(self._host, self.slots, self._gpus)
        self._sockets.repeat(self._progress.report_progress)
        self._sockets.repeat(self._progress.look_for_hangs)
        self._sockets.repeat(self._code.look_at_all)
        self._sockets.repeat(self._exits.look_at_oom_kills)
        if self._sockets.local_command is not None:
            self._sockets.repeat(self._check_master)
        self._sockets.repeat(self._jobs.directories.look)
        if self._availability.has_checks:
            self._tasks.spawn(self._availability.check())
        if self._gpus is not None and self._gpus.names:
            self._tasks.spawn(watch_gpus(self.core.node, self._gpus.names, self._perform))

    def _check_master(self) -> float:
        self._perform(self.core.waiting.check_master(time.monotonic()))
        return MASTER_INTERVAL

    async def leave(self, why: str, grace: float = PREEMPTION_GRACE, *, at_once: bool = False) -> None:
        """Drains the node, giving its workers ``grace`` seconds to exit, then shuts the agent down."""
        self._perform(self.core.spares.notice(time.monotonic(), why, grace, at_once=at_once))
        node = self.core.node
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(_until(lambda: not node.busy), max(map(node.grace_of, node.jobs), default=grace))
        # The coordinator has to hear of the last saves before this node takes its leave.
        saving = [job for job in self._jobs.items() if self._stopper.must_save(*job)]
        await asyncio.gather(*(self._stopper.end_job(*job, REPORT_TIMEOUT) for job in saving))
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._until_reported(), REPORT_TIMEOUT)
        self._availability.forget()
        await self.shut_down(0.0)

    def set_save_limit(self, *, is_unlimited: bool) -> None:
        """Lifts or restores the time limit of this node's emergency checkpoints that make progress."""
        for job, _ in self._jobs.items():
            self._tasks.spawn(self._stopper.set_save_limit(job, is_unlimited=is_unlimited))

    def skip_saves(self) -> None:
        """Cancels this node's emergency checkpoints."""
        for job, _ in self._jobs.items():
            self._tasks.spawn(self._stopper.skip_save(job))

    def kill_workers(self) -> None:
        """Kills the workers of this node, which drains, without waiting for the end of their time to save."""
        for job, running in self._jobs.items():
            for incarnation in running.workers:
                self._tasks.spawn(self._stopper.end_worker(job, incarnation, 0.0))

    async def open_memory(self) -> tuple[JobSpec, int] | None:
        """Returns the first job that has memory here, with a descriptor of it that the caller has to close."""
        for job, running in self._jobs.items():
            if running.memory is not None and job in self.core.node.jobs:
                return self.core.node.spec(job), os.dup(running.memory)
        return None

    async def give_way(self) -> None:
        """Shuts down without reporting worker exits, because another host has taken this node's name and ranks."""
        self._sockets.close()
        self._availability.forget()
        await self.shut_down(0.0)

    async def shut_down(self, grace: float) -> None:
        """Stops all jobs on this node (SIGTERM, then SIGKILL after ``grace`` seconds), then closes the agent."""
        stopping = [self._stopper.end_job(name, running, grace) for name, running in list(self._jobs.items())]
        await asyncio.gather(*stopping)
        self._jobs.remove_records()
        self.close()

    def close(self) -> None:
        """Stops serving. Workers and fork servers keep running, for the next start of this agent."""
        self._sockets.close()
        self._log_watch.close()
        self._log_answers.close()
        self._tasks.cancel()
        self._jobs.let_go()

    def failed(self, job: str, why: str) -> None:
        """Tells the coordinator of an unexpected exception (``runtime/unexpected.py``)."""
        self._perform(self.core.stores.interrupted(job, why))

    async def _until_reported(self) -> None:
        """Waits until the other daemons know that this node is draining and its workers have exited.

        The coordinator waits for these exits before it restarts a job. Without the drain notice, the daemons would
        report the node as lost.
        """
        await _until(lambda: not self.core.reports and not self.core.node.stopping)
        await _until(self._sockets.take_leave())

    async def _probe(self, order: Probe) -> None:
        found = await unreachable(order.addresses)
        self._perform([order.answer(NodesProbed(order.request, self.core.node.name, found))])

    def _perform(self, effects: list[Effect]) -> None:
        for effect in effects:
            match effect:
                case ToLighthouse(message):
                    self._code.before_sending(message)
                    self._sockets.send_to_lighthouse(message)
                    self._availability.sent(message)
                case ToCoordinator(message):
                    if isinstance(message, RankReport):
                        self._jobs.directories.heard(message)
                    self._code.before_sending(message)
                    self._sockets.send_to_coordinator(message)
                    self._availability.sent(message)
                case ToWorker(incarnation, message):
                    self._sockets.send_to_worker(incarnation, message)
                case TellWorkers(job, message):
                    self._sockets.send_to_job(job, message)
                case Introduce():
                    self._sockets.introduce()
                    self._availability.changed()
                case Remember(job):
                    self._jobs.write_record(job)
                case StartKeeper(job):
                    self._tasks.spawn_start(job, self._keepers.start(effect))
                case WarmUp(order):
                    self._tasks.spawn(self._spares.warm_up(order))
                case TellImports(job):
                    self._tasks.spawn(self._spares.tell_imports(job))
                case StartStore(job):
                    self._tasks.spawn_start(job, self._stores.start(effect))
                case StartWorker(job):
                    self._tasks.spawn_start(job, self._workers.start(effect))
                case WatchWorker(job, incarnation):
                    self._workers.watch_canaries(job, incarnation)
                case SignalWorker(job, _, incarnation, signum, group):
                    self._tasks.spawn(self._stopper.signal(job, incarnation, signum, group=group))
                case EndWorker(job, incarnation, grace):
                    self._tasks.spawn(self._stopper.end_worker(job, incarnation, grace))
                case Probe():
                    self._tasks.spawn(self._probe(effect))
                case AnswerLogs(question):
                    self._log_answers.ask(question)
                case StopJobHere():
                    self._tasks.spawn(self._stopper.stop(effect))
                case EndGrace(job):
                    self._tasks.spawn(self._stopper.end_grace(job))
                case SkipSave(job):
                    self._tasks.spawn(self._stopper.skip_save(job))
                case SaveWhileWaiting(job, waits):
                    self._tasks.spawn(self._stopper.save_while_waiting(job, waits=waits))
                case ForgetExit(job, member, incarnation):
                    self._tasks.spawn(self._exits.acknowledge(job, member, incarnation))


async def _until(condition: Callable[[], bool]) -> None:
    while not condition():
        await asyncio.sleep(ENDING_INTERVAL)
