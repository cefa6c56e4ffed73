"""Starts worker processes and sets up their environment, CPU affinity and log files."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Mapping
from functools import lru_cache, partial
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from seamark._base import environment as names
from seamark._protocol.interfaces import interface_towards, is_literal, is_loopback, torch_sockets
from seamark._protocol.messages import JobSpec, KeepWarm, Roster, Slot, StoreAddress
from seamark._shared_state.state_dict import ENVIRONMENT as SHARED_STATE
from seamark._worker.activity.progress import ProgressPage
from seamarkd.agent.actions.death_watch import How
from seamarkd.agent.actions.exits import Exits
from seamarkd.agent.actions.job_code import CodeChecks
from seamarkd.agent.actions.keeper_answers import KeeperError, ProcessHandle, ProcessInfo
from seamarkd.agent.actions.keeper_client import KeeperClient
from seamarkd.agent.actions.keepers import Keepers
from seamarkd.agent.actions.launched_ranks import LaunchedRanks
from seamarkd.agent.actions.running_jobs import AgentContext, RunningJob, WorkerProcess
from seamarkd.agent.actions.worker_watch import WorkerWatch
from seamarkd.agent.host.binding import cpu_sets, host_topology, with_visible_gpus
from seamarkd.agent.host.error_files import make_room
from seamarkd.agent.host.gpus import job_environment, with_single_gpu
from seamarkd.agent.host.log_directories import record_log_directory
from seamarkd.agent.host.log_files import log_path, remove_outdated, stderr_copy
from seamarkd.agent.host.log_limits import LogLimits
from seamarkd.agent.host.own_logs import create_log
from seamarkd.agent.host.processors import usable_processors
from seamarkd.agent.host.state_directory import JobRecords
from seamarkd.agent.rules.effects import StartWorker
from seamarkd.agent.rules.hang import attempt_timeout
from seamarkd.common.worker_exits import NOT_STARTED
from seamarkd.config.slots import AgentGpus, named_gpus

log = logging.getLogger(__name__)

LOCAL_RANK = "${local_rank}"
"""Placeholder in script arguments that is replaced by the local rank, as in torchrun."""


class WorkerStarter:
    """Starts the workers of one node. A fork server forks each one; it runs once its process is in the job's record.

    Args:
        context: the agent's shared state.
        keepers: start the processes.
        exits: watches processes whose fork server is gone.
        code: reports the source files that the workers load.
        limits: how much of the workers' output is kept.
        address: the agent's socket for workers.
        records: provides the paths of a job's files.
        defaults: environment variables that the job may override.
        overrides: environment variables that override the job's.
        gpus: the agent's GPUs.
    """

    def __init__(
        self,
        context: AgentContext,
        keepers: Keepers,
        exits: Exits,
        code: CodeChecks,
        *,
        limits: LogLimits,
        address: str,
        records: JobRecords,
        defaults: Mapping[str, str],
        overrides: Mapping[str, str],
        gpus: AgentGpus,
    ) -> None:
        self._core, self._jobs, self._tasks, self._perform = context
        self._keepers = keepers
        self._exits = exits
        self._code = code
        self._log_limits = limits
        self._address = address
        self._records = records
        self._defaults = dict(defaults)
        self._overrides = dict(overrides)
        self._gpus = gpus

    async def start(self, order: StartWorker) -> None:
        """Has the fork server start a worker.

        If the fork server is killed meanwhile, the next fork server starts it.
        """
        if order.pause:
            log.warning(
                "job %s: %s failed again before it made progress; waiting %g s to restart it",
                order.job,
                order.member,
                order.pause,
            )
            await asyncio.sleep(order.pause)
        if job := self._core.node.jobs.get(order.job):
            await self._jobs.directories.wait_for(job.spec.log_dir)
        if self._core.node.find(order.job, order.incarnation) is None:
            # The job was stopped while this order waited.
            return
        if jobs_directory := self._log_limits.jobs_directory:
            record_log_directory(Path(jobs_directory), order.job, self._core.node.spec(order.job).log_dir)
        running = connecting = None
        try:
            running = self._keepers.of(order.job)
            connecting = running.keeper
            keeper = await connecting
            handle = await self._fork(keeper, running, order)
        except (KeeperError, OSError) as error:
            if running is None or running.keeper is connecting:
                self._not_started(order, str(error))
            elif not running.ending:
                # The keeper was killed. A process that it had forked for this order has ended with it.
                self._tasks.spawn(self.start(replace(order, pause=0.0)))
            return
        if handle is not None and running.keeper is not connecting:
            self._exits.watch_orphan(order.job, running, handle)
            self._perform(self._core.workers.keeper_lost(order.job))

    def watch(self, job: str, running: RunningJob, handle: ProcessHandle) -> None:
        """Starts monitoring a running worker for death and hangs."""
        incarnation, page = handle.process.incarnation, ProgressPage(handle.page)

        def dying(how: How, at: float) -> None:
            now, worked = time.monotonic(), page.got_somewhere
            self._perform(self._core.workers.dying(now, job, incarnation, how, at, worked=worked))

        timeout = attempt_timeout(self._core.node.spec(job))
        watch = WorkerWatch(handle.process.pid, handle.pidfd, page, dying, timeout)
        is_ending = partial(self._core.node.is_ending, job, incarnation)
        launched = LaunchedRanks(handle.process.pid, handle.pidfd, page, is_ending)
        running.workers[incarnation] = WorkerProcess(handle, watch, launched)

    def watch_canaries(self, job: str, incarnation: str) -> None:
        """Starts monitoring the canary threads and launched ranks currently listed in a worker's progress page."""
        running = self._jobs.get(job)
        worker = running.workers.get(incarnation) if running else None
        if worker is not None:
            worker.watch.arm()
            worker.launched.follow_list()

    async def release(self, keeper: KeeperClient, process: ProcessInfo) -> None:
        """Lets a held worker start running. Call this after its process is in the job's record."""
        # It may have ended: its keeper was killed, or was told to end it.
        with contextlib.suppress(KeeperError):
            await keeper.release(process.slot, process.incarnation)

    def expected(self, order: KeepWarm) -> list[dict[str, Any]]:
        """Returns the worker tasks that this warm spare node would run if the job moved here.

        The fork server ignores the values that depend on the rank.
        """
        spec, node = order.spec, self._core.node.name
        slots = [Slot(f"{spec.name}/{rank}", rank, rank, node, 0) for rank in range(spec.nproc_per_node)]
        roster = Roster(
            request=0,
            job=spec.name,
            generation=0,
            policy=spec.policy,
            min_members=spec.min_ranks,
            slots=slots,
            store=StoreAddress(),
            master_addr=order.master_addr,
            master_port=0,
            base_iteration=-1,
            join_timeout=spec.join_timeout,
            start_timeout=spec.start_timeout,
            allowance=0,
            spec=spec,
            gpus={} if order.gpus is None else {node: order.gpus},
        )
        return [self._task(roster, slot, "") for slot in slots]

    def any_environment(self, job_name: str) -> dict[str, str]:
        """Returns the environment of one of the job's workers, preferably on this node; empty if there is none."""
        node = self._core.node
        job = node.jobs.get(job_name)
        if job is None or job.roster is None or not job.roster.slots:
            return {}
        slot = max(job.roster.slots, key=lambda slot: slot.node == node.name)
        return dict(self._task(job.roster, slot, node.new_incarnation())["env"])

    def _task(self, roster: Roster, slot: Slot, incarnation: str) -> dict[str, Any]:
        """Returns a worker's command, environment and CPU settings as arguments for ``KeeperClient.start_worker``."""
        spec = roster.spec
        variables = environment(roster, slot, incarnation, self._address, self._records.digests(roster.job), self._gpus)
        variables[names.JOB_DIRECTORY] = spec.cwd
        threads = threads_per_worker(spec, usable_processors())
        if spec.nproc_per_node == 1 and "OMP_NUM_THREADS" not in spec.env:
            variables[names.CHOSEN_THREADS] = str(threads)
        return {
            "argv": [argument.replace(LOCAL_RANK, str(slot.local_rank)) for argument in spec.argv],
            "env": with_defaults(variables, self._defaults) | self._overrides,
            "cwd": spec.cwd,
            "num_threads": threads,
            "module": spec.module,
            "cpus": cpus(roster, slot, self._gpus),
        }

    async def _fork(self, keeper: KeeperClient, running: RunningJob, order: StartWorker) -> ProcessHandle | None:
        """Has the fork server start a worker. Returns its handle, or None if it has exited or is no longer needed."""
        found = self._core.node.find(order.job, order.incarnation)
        if found is None:
            return None
        job, worker = found
        if worker.end_ordered:
            raise KeeperError("stopping", "the worker was told to end before it had started")
        roster = job.roster
        assert roster is not None
        slot = next(slot for slot in roster.slots if slot.member == order.member)
        path = running.logs[order.incarnation] = self._jobs.create_log(log_path(roster.spec, slot, roster.generation))
        is_whole = names.WHOLE_LOGS in roster.spec.env
        spools = self._jobs.spools
        spool = spools.open(path, slot.rank, roster.generation, is_whole=is_whole) if spools else None
        if not is_whole and roster.generation >= self._log_limits.generations and path.parent.exists():
            remove_outdated(path, self._log_limits.generations)
        self._jobs.watch_logs(order.job)
        task = self._task(roster, slot, order.incarnation)
        task["env"][names.ERROR_FILE] = str(make_room(self._records.error_file(order.job, order.incarnation)))
        if names.SEPARATE_STDERR in task["env"]:
            task["env"][names.STDERR_COPY] = spool.stderr_address if spool else str(create_log(stderr_copy(path)))
        output = spool.address if spool else str(path)
        handle = await keeper.start_worker(order.member, order.incarnation, log=output, stdin=slot.rank == 0, **task)
        ended = handle.process.status is not None or order.incarnation in running.early_exits
        if ended or order.incarnation in running.workers:
            running.early_exits.discard(order.incarnation)
            handle.close()
            return None
        self.watch(order.job, running, handle)
        process, at = handle.process.id, handle.process.forked_at
        self._perform(self._core.workers.started(time.monotonic(), order.job, order.incarnation, process, at))
        if not worker.end_ordered:
            await self.release(keeper, handle.process)
            self._code.worker_started(order.job)
        return handle

    def _not_started(self, order: StartWorker, why: str) -> None:
        """Reports the worker as ended, so that the restart policy and budget decide what follows."""
        running = self._jobs.get(order.job)
        if running is None or running.ending:
            return
        log.error("job %s: can't start %s: %s", order.job, order.member, why)
        path, now = running.logs.pop(order.incarnation, None), time.monotonic()
        tail = [f"node {self._core.node.name}: {why}"]
        self._perform(
            self._core.workers.exited(now, order.job, order.incarnation, NOT_STARTED, now, str(path or ""), tail)
        )


def environment(
    roster: Roster, slot: Slot, incarnation: str, address: str, digests: Path, gpus: AgentGpus
) -> dict[str, str]:
    """Returns a worker's environment variables: the job's own, those that torchrun would set, and Seamark's.

    Args:
        roster, slot, incarnation: which worker.
        address: the agent's socket for workers.
        digests: the file in which the job's workers note the checkpoints that they have hashed.
        gpus: the agent's GPUs.
    """
    spec = roster.spec
    local_world_size = sum(other.node == slot.node for other in roster.slots)
    world_size = roster.world_size or len(roster.slots)
    node_count = roster.node_count or len({other.node for other in roster.slots})
    role = roster.roles.get(slot.node)
    env = job_environment(spec.env, gpus, roster.gpus.get(slot.node))
    if interface := _interface(roster):
        env |= torch_sockets(interface, env)
    env |= {
        "RANK": str(slot.rank),
        "LOCAL_RANK": str(slot.local_rank),
        "WORLD_SIZE": str(world_size),
        "LOCAL_WORLD_SIZE": str(local_world_size),
        "GROUP_RANK": str(slot.group_rank),
        "GROUP_WORLD_SIZE": str(node_count),
        "ROLE_RANK": str(role.first_rank + slot.local_rank if role else slot.rank),
        "ROLE_WORLD_SIZE": str(role.size if role else world_size),
        "MASTER_ADDR": roster.master_addr,
        "MASTER_PORT": str(roster.master_port),
        "TORCHELASTIC_RUN_ID": spec.name,
        "TORCHELASTIC_RESTART_COUNT": str(roster.generation),
        "TORCHELASTIC_MAX_RESTARTS": str(spec.max_restarts),
        names.ADDRESS: address,
        names.JOB: spec.name,
        names.MEMBER: slot.member,
        names.INCARNATION: incarnation,
        names.GENERATION: str(roster.generation),
        names.NODE: slot.node,
        names.STORE: f"{roster.master_addr}:{roster.store.port}",
        names.MIN_WORLD_SIZE: str(roster.min_members),
    }
    if names.VIRTUAL_LOCAL_RANK in spec.env:
        env["LOCAL_RANK"] = "0"
    if spec.gpu_binding == "single":
        env = with_single_gpu(env, gpus.variables, slot.local_rank)
    if roster.state:
        env[SHARED_STATE] = roster.state
    if spec.checkpoint_dir:
        env[names.CHECKPOINT_DIR] = spec.checkpoint_dir
        env[names.CHECKPOINT_DIGESTS] = str(digests)
        # The script needs the other half for its own start.
        env[names.CHECKPOINT_SECONDS] = str(roster.join_timeout / 2)
    return env


def with_defaults(variables: Mapping[str, str], defaults: Mapping[str, str]) -> dict[str, str]:
    """Adds the agent's defaults to a worker's environment variables.

    ``JOB_LIGHTHOUSE`` is set if the lighthouse address came from the defaults. In that case the user may still select
    another lighthouse the way torchft does.
    """
    env = {**defaults, **variables}
    if names.LIGHTHOUSE_ADDRESS in defaults and names.LIGHTHOUSE_ADDRESS not in variables:
        env[names.JOB_LIGHTHOUSE] = defaults[names.LIGHTHOUSE_ADDRESS]
    return env


def _interface(roster: Roster) -> str | None:
    """The network interface to the job's other hosts; None for a job on loopback, or without a network."""
    there = roster.master_addr
    if not is_literal(there) or is_loopback(there):
        return None
    return _interface_towards(there, roster.spec.name, roster.generation)


@lru_cache(maxsize=8)
def _interface_towards(there: str, _job: str, _generation: int) -> str | None:
    """Returns the network interface that reaches ``there``, cached per job generation to speed up restarts."""
    return interface_towards(there)


def threads_per_worker(spec: JobSpec, processors: float) -> int:
    """How many threads each worker computes with: the job's ``OMP_NUM_THREADS``, or its share of the CPUs."""
    asked = spec.env.get("OMP_NUM_THREADS", "")
    if asked.isdigit() and int(asked) > 0:
        return int(asked)
    return max(1, int(processors) // spec.nproc_per_node)


def cpus(roster: Roster, slot: Slot, gpus: AgentGpus) -> list[int]:
    """The CPUs that a worker is bound to; empty if it is not bound."""
    spec = roster.spec
    if spec.cpu_binding == "none":
        return []
    local_ranks = [other.local_rank for other in roster.slots if other.node == slot.node]
    visible = roster.gpus.get(slot.node, named_gpus(spec.env, gpus.variables))
    topology = with_visible_gpus(host_topology(), visible)
    return sorted(cpu_sets(topology, max(local_ranks) + 1, spec.cpu_binding)[slot.local_rank])
