"""The agent of a single process in a job without a coordinator (``seamark.autorestart``).

It follows the same rules as a node's agent. What a coordinator would say comes from the launcher's environment: each
rank's agent makes the same roster, with one slot for each rank. The process's monitor decides whether and when the
process starts again.
"""

from __future__ import annotations

import signal

from msgspec import Struct
from msgspec.structs import replace

from seamark._protocol.messages import (
    AbortJob,
    JobAborted,
    JobSpec,
    Join,
    Message,
    Refused,
    Roster,
    Slot,
    StopWorkers,
    StoreAddress,
)
from seamarkd.agent.rules.core import Agent
from seamarkd.agent.rules.effects import Effect, StartWorker, TellWorkers, ToLighthouse
from seamarkd.agent.rules.state import Job, Worker

START_TIMEOUT = 300.0
"""Seconds from the first rank's start to the last one's. Launchers of many hosts take minutes."""
STOP_GRACE = 5.0
UNLIMITED = 1_000_000
"""Restart allowance in the roster. It is effectively unlimited, because the monitor enforces the real limit."""


class Launch(Struct, frozen=True):
    """What a launcher told a rank, and where the job's services are.

    Attributes:
        job: the job's name, the same on all ranks.
        rank, world_size: as torchrun sets them.
        generation: how often the launcher has restarted all ranks.
        master_addr, master_port: numeric address and port of rank 0's host.
        store_port: the port of the job's TCPStore on that host.
        join_timeout: seconds that the other ranks wait for a process that is restarted.
        incarnation: the incarnation of the process that the monitor has started, or will start.
    """

    job: str
    rank: int
    world_size: int
    generation: int
    master_addr: str
    master_port: int
    store_port: int
    join_timeout: float
    incarnation: str

    @property
    def member(self) -> str:
        """The rank's name in the roster, which is also the node name of its agent."""
        return f"{self.job}/{self.rank}"

    def roster(self) -> Roster:
        """The job's roster, the same from each rank's agent."""
        slots = [
            # A rank doesn't know which other ranks share its host, so each slot is a node of its own.
            Slot(f"{self.job}/{rank}", rank, 0, f"{self.job}/{rank}", rank)
            for rank in range(self.world_size)
        ]
        spec = JobSpec(
            name=self.job,
            argv=["-"],
            module=False,
            python="-",
            cwd="/",
            env={},
            min_nodes=1,
            max_nodes=self.world_size,
            nproc_per_node=1,
            policy="replace",
            max_restarts=UNLIMITED,
            checkpoint_dir="",
            log_dir="-",
            join_timeout=self.join_timeout,
            start_timeout=START_TIMEOUT,
        )
        return Roster(
            request=0,
            job=self.job,
            generation=self.generation,
            policy="replace",
            min_members=1,
            slots=slots,
            store=StoreAddress(self.master_addr, self.store_port),
            master_addr=self.master_addr,
            master_port=self.master_port,
            base_iteration=-1,
            join_timeout=self.join_timeout,
            start_timeout=START_TIMEOUT,
            allowance=UNLIMITED,
            spec=spec,
        )


class LoneAgent(Agent):
    """The agent of one worker, without a coordinator.

    Args:
        launch: what the launcher said.
        store_ready: whether the job's TCPStore serves. Until it does, this agent holds the worker's joins back.
        again: an earlier agent of this process has told the lighthouse about the job.
    """

    def __init__(self, launch: Launch, *, store_ready: bool, again: bool) -> None:
        super().__init__(launch.member, lambda: launch.incarnation, has_coordinator=False)
        self._launch = launch
        self._serves_store = store_ready
        self._held_join: Join | None = None
        self._introduced = again
        self.refused = ""
        """Why the lighthouse refuses this job."""

    @property
    def all_acknowledged(self) -> bool:
        """Whether the lighthouse has acknowledged all reports."""
        return not self.reports

    @property
    def completed(self) -> bool:
        """Whether the wrapped call has completed on all ranks. Then the process is not restarted, however it ends."""
        job = self.node.jobs.get(self._launch.job)
        return job is not None and job.quorum is not None and job.quorum.completed

    def begin(self, now: float, remembered: Job | None = None) -> list[Effect]:
        """Starts supervising the process. ``remembered`` is the job record of a previous local agent, if any."""
        if remembered is not None:
            self.node.jobs[remembered.name] = remembered
            self.restarted(now, self._launch.incarnation)
            return []
        effects = self.workers.roster(now, self._launch.roster())
        job = self.node.jobs[self._launch.job]
        # The monitor restarts the process even if it has not entered the wrapper yet.
        job.wrapped = True
        return [effect for effect in effects if not isinstance(effect, StartWorker | ToLighthouse)]

    def restarted(self, now: float, incarnation: str) -> list[Effect]:
        """Registers the process that the monitor has restarted. Does nothing if ``incarnation`` is already known."""
        job = self.node.jobs[self._launch.job]
        if incarnation in job.workers:
            return []
        worker = job.workers[incarnation] = Worker(self._launch.member, incarnation, self._launch.generation)
        return [self.workers.announce(now, job, worker)]

    @property
    def stopping(self) -> bool:
        """Whether the whole job is being stopped."""
        job = self.node.jobs.get(self._launch.job)
        return job is None or job.stopping is not None

    def no_restart(self) -> None:
        """Records that the monitor will not restart the process."""
        if self._launch.job in self.node.jobs:
            self.node.jobs[self._launch.job].allowance = 0

    def ended(self, now: float, incarnation: str, status: int, at: float, *, discarded: bool) -> list[Effect]:
        """Handles the exit of the monitored process. ``status`` is as in ``Workers.exited``."""
        effects = self.workers.exited(now, self._launch.job, incarnation, status, at, "", [], discarded=discarded)
        self.node.jobs[self._launch.job].exited.clear()
        return effects

    def monitor_ended(self, now: float) -> list[Effect]:
        """Handles the monitor's exit by reporting any replacement that the other ranks expect as lost."""
        self.no_restart()
        job = self.node.jobs.get(self._launch.job)
        if job is None:
            return []
        awaited = [worker.incarnation for worker in job.workers.values() if not worker.process.pid and worker.replaces]
        effects: list[Effect] = []
        for incarnation in awaited:
            effects += self.ended(now, incarnation, -signal.SIGKILL, now, discarded=False)
        return effects

    def store_serves(self) -> list[Effect]:
        """Records that the job's TCPStore is ready, and sends the ``Join`` that was held back."""
        self._serves_store = True
        held, self._held_join = self._held_join, None
        return [ToLighthouse(held)] if held is not None else []

    def from_worker(self, now: float, incarnation: str, message: Message) -> list[Effect]:
        """Handles a message from the worker. The lighthouse, not a coordinator, tells all ranks to abort."""
        if isinstance(message, AbortJob):
            return [ToLighthouse(message)]
        if isinstance(message, Join) and not self._serves_store:
            self._held_join = message
            return self.wrapped(message.job, incarnation)
        return super().from_worker(now, incarnation, message)

    def from_lighthouse(self, now: float, message: Message) -> list[Effect]:
        """Handles a message from the lighthouse, which also says when the job was aborted."""
        if isinstance(message, Refused) and message.code == "NAME_TAKEN":
            self.refused = message.reason
            return []
        if isinstance(message, JobAborted):
            job = self.node.jobs.get(message.job)
            if job is not None and job.stopping is not None:
                # The worker was started after the abort, and has asked.
                return [TellWorkers(message.job, message)]
            order = StopWorkers(0, message.job, self._launch.generation, STOP_GRACE, True, message.reason or "aborted")
            return self.stops.stop(order)
        return super().from_lighthouse(now, message)

    def registered(self, now: float) -> list[Effect]:
        """Sends the roster to the lighthouse before other reports. The first agent to do so creates the job there."""
        again, self._introduced = self._introduced, True
        known = super().registered(now)
        roster = replace(self._launch.roster(), request=self.reports.next_request(), running=again)
        return [self.reports.send(now, ToLighthouse(roster), first=True), *known]
