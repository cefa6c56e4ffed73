"""Replica groups that continue to train when one of them dies: quorum, allreduce across them, commit, healing.

The interface is that of torchft's Manager, so a training loop needs only another import::

    manager = seamark.Manager(state_dict=state, load_state_dict=load, min_replica_size=2, use_async_quorum=False)
    while manager.current_step() < steps:
        manager.start_quorum()
        loss(batch()).backward()
        for parameter in model.parameters():
            manager.allreduce(parameter.grad).wait()
        if manager.should_commit():
            optimizer.step()

A replica group that has missed a committed step heals: it loads the state of an up-to-date group before it participates
again. So two replica groups at the same step have equal parameters. They may commit a step at different moments.
"""

from __future__ import annotations

import atexit
import concurrent.futures
import logging
import os
import secrets
import threading
from collections.abc import Callable
from contextlib import ExitStack
from datetime import timedelta
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
import zmq
from msgspec import Struct

from seamark._base.environment import ADDRESS, INCARNATION
from seamark._protocol.interfaces import interface_towards, is_loopback, own_address, torch_sockets
from seamark._protocol.messages import (
    CommitDecision,
    CommitVote,
    FailureEvent,
    RankJoin,
    RankQuorum,
    Replica,
)
from seamark._replicas import options
from seamark._replicas.agent_link import introduce
from seamark._replicas.collectives import Collectives
from seamark._replicas.gpu import finish_kernels
from seamark._replicas.group_store import GroupStore, lighthouse_of, own_address_towards
from seamark._replicas.healing import HealingError, StateServer
from seamark._replicas.manager_rules import ManagerSettings
from seamark._replicas.manager_thread import LOCAL, ManagerThread
from seamark._replicas.plan import HealingPlan, Mode, compute_plan, next_commit, participation
from seamark._replicas.process_group import ReconfigurableGroup
from seamark._replicas.rank import CLOSED, ManagerError, QuorumTimeout, RankSession
from seamark._replicas.secret import replica_secret
from seamark._replicas.sharded_state import with_meshes, without_meshes
from seamark._replicas.state_source import StateSource

__all__ = ["CommitFailures", "HealingError", "ManagedWork", "Manager", "ManagerError", "Quorum", "QuorumTimeout"]

log = logging.getLogger(__name__)

CUT_TIMEOUT = 1.0
"""Seconds to wait for collectives to fail after their connections are shut down. They usually need milliseconds."""
WITHDRAW_TIMEOUT = 10.0
"""Seconds that a commit waits for a replica group that still fetches the state of the step before."""


class Quorum(Struct, frozen=True):
    """The id of a quorum and its participating replica groups, sorted by ``replica_id``."""

    quorum_id: int
    participants: list[Replica]


class CommitFailures(RuntimeError):
    """Raised when more than ``max_retries`` consecutive steps fail to commit."""


class ManagedWork:
    """The work handle returned by ``Manager.allreduce``.

    It never raises: the manager records errors for ``should_commit``.
    """

    def __init__(self, future: torch.futures.Future[Any]) -> None:
        self._future = future

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Waits for the all-reduce to finish.

        Always returns True; ``should_commit`` reports whether the step succeeded.
        """
        self._future.wait()
        return True

    def get_future(self) -> torch.futures.Future[Any]:
        """The future of the reduced tensor, for a DDP communication hook."""
        return self._future


class Manager:
    """Manages fault-tolerant training for one rank of a replica group.

    Durations are given in seconds or as ``datetime.timedelta``.

    Args:
        pg: the process group across replica groups; Gloo by default.
        load_state_dict: called during healing with the result of another replica group's ``state_dict``.
        state_dict: returns the training state as tensors and plain data. It is never called during an optimizer step.
        min_replica_size: the smallest number of replica groups that form a quorum.
        replica_id: the name of this replica group, equal on all its ranks and after a restart; random if None.
        rank, world_size: within the replica group; RANK and WORLD_SIZE if None.
        world_size_mode: with ``"FIXED_WITH_SPARES"`` the groups beyond ``min_replica_size`` contribute zeros.
        use_async_quorum: ask for the quorum during the forward pass. Then a group that heals misses that step.
        store_addr, store_port: the TCPStore of this replica group; MASTER_ADDR and MASTER_PORT if None. A replica group
            of one rank starts its own if there is none.
        lighthouse_addr: ``tcp://HOST:PORT``; if None, SEAMARK_LIGHTHOUSE_ADDRESS, or that of ``seamark status``.
        lighthouse_heartbeat_interval_seconds: the time between two heartbeats.
        lighthouse_join_timeout_seconds: how long a quorum waits for a replica group that sends heartbeats but does not
            join; if None, the lighthouse's join timeout.
        timeout: the time limit of collectives.
        quorum_timeout: the time limit of ``start_quorum``.
        connect_timeout: the time limit for reaching stores and managers.
        init_sync: at step 0 all replica groups load the state of the same group.
        max_retries: how many steps in a row may fail to commit; None for any number.
        job: the name of this run at the lighthouse, equal for all its replica groups.
        hostname: this host's address for other hosts; by default the one on the route to the lighthouse.

    Raises:
        ValueError: an argument is missing or contradicts another one, or the cluster's keys (SEAMARK_SECURITY_KEYS)
            can't be used; the message says which.
    """

    _waits_for_minimum = True
    """Whether a quorum requires ``min_replica_size`` groups. If False, smaller quorums form but commit no steps."""

    def __init__(
        self,
        pg: ReconfigurableGroup | None = None,
        load_state_dict: Callable[[Any], None] | None = None,
        state_dict: Callable[[], Any] | None = None,
        min_replica_size: int = 1,
        *,
        replica_id: str | None = None,
        rank: int | None = None,
        world_size: int | None = None,
        world_size_mode: Mode = "DYNAMIC",
        use_async_quorum: bool = True,
        store_addr: str | None = None,
        store_port: int | None = None,
        lighthouse_addr: str | None = None,
        lighthouse_heartbeat_interval_seconds: float = 0.1,
        lighthouse_join_timeout_seconds: float | None = None,
        timeout: float | timedelta = 60.0,
        quorum_timeout: float | timedelta = 60.0,
        connect_timeout: float | timedelta = 60.0,
        init_sync: bool = True,
        max_retries: int | None = None,
        job: str = "default",
        hostname: str | None = None,
    ) -> None:
        self._rank = _number(rank, "RANK", 0)
        self._world_size = _number(world_size, "WORLD_SIZE", 1)
        options.check(
            rank=self._rank,
            world_size=self._world_size,
            min_replica_size=min_replica_size,
            has_state_dict=state_dict is not None,
            has_load_state_dict=load_state_dict is not None,
            heartbeat_interval=lighthouse_heartbeat_interval_seconds,
            world_size_mode=world_size_mode,
            max_retries=max_retries,
            job=job,
            replica_id=replica_id,
        )
        self._timeout = options.seconds("timeout", timeout)
        self._quorum_timeout = options.seconds("quorum_timeout", quorum_timeout)
        self._connect_timeout = options.seconds("connect_timeout", connect_timeout)
        self._join_timeout = options.join_timeout(lighthouse_join_timeout_seconds, self._quorum_timeout)
        self._min_replica_size = min_replica_size
        self._mode: Mode = world_size_mode
        self._use_async_quorum = use_async_quorum
        self._init_sync = init_sync
        self._max_retries = max_retries
        self._state_dict = state_dict
        self._load_state_dict = load_state_dict
        self._pid = os.getpid()
        found = lighthouse_of(lighthouse_addr)
        lighthouse = found.address
        self._key = found.key()
        self._keys_directory = found.keys
        self._secret = partial(replica_secret, lighthouse, self._key)
        host = own_address(hostname, lighthouse) if hostname else own_address_towards(lighthouse)
        if not is_loopback(host) and (interface := interface_towards(host)):
            os.environ |= torch_sockets(interface, os.environ)
        self._store = GroupStore(
            store_addr, store_port, host, world_size=self._world_size, timeout=self._connect_timeout
        )

        self._step = 0
        self._committed_in = 0
        """The quorum that committed the last step; 0 for a state that the caller has replaced."""
        self._batches_committed = 0
        self._commit_failures = 0
        self._quorum: Quorum | None = None
        self._plan: HealingPlan | None = None
        self._participation: tuple[int | None, int] = (None, 0)
        self._step_min_replicas = min_replica_size
        self._healing = False
        self._pending_state: Any = None
        self._error: Exception | None = None
        self._collectives = self._new_collectives()
        self._give_up_timer = threading.Timer(CUT_TIMEOUT, self._collectives.give_up)
        """Started when a member is lost, to abandon collectives that are still pending after ``CUT_TIMEOUT``."""
        self._future: concurrent.futures.Future[Quorum] | None = None
        self._closing_lock = threading.Lock()
        self._is_closed = False

        self._group = pg if pg is not None else ReconfigurableGroup("gloo", self._timeout)
        self._context: zmq.Context[Any] = zmq.Context()
        self._source = StateSource(self._context, self._key, self._secret, self._rank)
        self._executor = concurrent.futures.ThreadPoolExecutor(1, thread_name_prefix="seamark-quorum")
        self._manager_thread: ManagerThread | None = None
        self._cleanup = ExitStack()
        """The cleanup callbacks that ``shutdown`` runs, in reverse order."""
        try:
            self._connect(job, replica_id, host, lighthouse, lighthouse_heartbeat_interval_seconds)
        except BaseException:
            # Also after a restart in process: leftover heartbeats would keep the name from the next Manager.
            self.shutdown()
            raise

    def _connect(self, job: str, replica_id: str | None, host: str, lighthouse: str, heartbeat_interval: float) -> None:
        atexit.register(self._let_go_of_script)
        self._cleanup.callback(atexit.unregister, self._let_go_of_script)
        self._cleanup.callback(self._context.destroy, linger=0)
        self._cleanup.callback(self._group.close)
        self._cleanup.callback(self._executor.shutdown, wait=True, cancel_futures=True)
        if self._rank == 0:
            self.replica_id = replica_id or secrets.token_hex(8)
            # The agent reports this process's death by the worker's name. A process may have several Managers in turn.
            worker = os.environ.get(INCARNATION)
            incarnation = f"{worker}#{secrets.token_hex(8)}" if worker else secrets.token_hex(8)
            settings = ManagerSettings(
                job=job,
                replica_id=self.replica_id,
                incarnation=incarnation,
                world_size=self._world_size,
                address="",
                store_address=self._store.address,
                lighthouse=lighthouse,
                heartbeat_interval=heartbeat_interval,
            )
            manager = ManagerThread(self._context, settings, host, self._key, self._keys_directory)
            self._manager_thread = manager
            self._cleanup.callback(manager.close)
            manager.start()
            self._store.announce_manager(manager.address, self.replica_id)
            address = LOCAL
        else:
            address, self.replica_id = self._store.wait_for_manager()
        self._states = StateServer(self._secret, host)
        self._cleanup.callback(self._states.close)
        # This also cuts a group that is just being made for a quorum: nothing is configured from now on.
        self._cleanup.callback(self._group.cut)
        self._cleanup.callback(self._stop_timer)
        find = self._find_manager if self._manager_thread is None else None
        self._session = RankSession(self._context, address, self._on_failure, self._key, find)
        self._cleanup.callback(self._session.close)
        self._cleanup.callback(self._source.cancel)
        self._page = introduce(self._context) if ADDRESS in os.environ else None

    def _let_go_of_script(self) -> None:
        """Drops the user's state dict callbacks at interpreter exit.

        They reference the script's globals and open files, and Python never frees objects held by daemon threads.
        """
        self._state_dict = self._load_state_dict = None

    def _find_manager(self) -> str:
        found = self._store.find_manager()
        if found is None:
            return ""
        address, self.replica_id = found
        return address

    # --- quorum --------------------------------------------------------------------------------------------

    def start_quorum(
        self,
        allow_heal: bool = True,
        shrink_only: bool = False,
        timeout: float | timedelta | None = None,
        *,
        current_step: int | None = None,
        target_world_size: int = 0,
        target_min_world_size: int | None = None,
    ) -> Quorum | None:
        """Starts a step by forming a quorum of the participating replica groups.

        Args:
            allow_heal: whether a group that is behind loads the state of another one.
            shrink_only: admit only replica groups of the last quorum.
            timeout: for this call; ``quorum_timeout`` if None.
            current_step: your own step count, to override the manager's. If it differs from the manager's, for
                example after you loaded an older checkpoint, the manager assumes that the training state was replaced
                too.
            target_world_size: wait for this many replica groups, up to the join timeout, and for no more; 0 for no
                target.
            target_min_world_size: replaces ``min_replica_size`` in this call.

        Returns:
            The quorum, or None with ``use_async_quorum``. In that case, get it from ``wait_quorum``.

        Raises:
            QuorumTimeout: there was no quorum in time. With ``use_async_quorum``, ``wait_quorum`` raises it.
            ManagerError: the lighthouse refused; the message says why.
            ValueError: a step or size is out of range.
        """
        self._check_usable()
        if current_step is not None and current_step < 0:
            raise ValueError(f"current_step is {current_step}: a step is 0 or more")
        min_replicas = self._min_replica_size if target_min_world_size is None else target_min_world_size
        if min_replicas < 1 or target_world_size < 0 or 0 < target_world_size < min_replicas:
            raise ValueError(
                f"target_world_size={target_world_size} and target_min_world_size={min_replicas} contradict each "
                "other: 1 <= target_min_world_size <= target_world_size (0: no target)"
            )
        if self._future is not None:
            concurrent.futures.wait([self._future])
            self._states.withdraw(WITHDRAW_TIMEOUT)  # the caller may have left the last step without a vote
        if current_step is not None and current_step != self._step:
            self._step, self._committed_in = current_step, 0
        if self._collectives:
            # The last step ended without a vote. Its collectives may still run, and must not end in this one.
            self._group.cut()
        self._step_min_replicas = min_replicas
        self._error = None
        self._healing = False
        self._pending_state = None
        self._collectives = self._new_collectives()
        limit = self._quorum_timeout if timeout is None else options.seconds("timeout", timeout)
        failures = self._commit_failures
        if self._plan is not None and self._group.size == 0:
            failures = max(failures, 1)  # this rank's group was cut, so the others have to make a new one, too

        def ask() -> Quorum:
            return self._run_quorum(allow_heal, shrink_only, limit, failures, target_world_size, min_replicas)

        self._future = self._executor.submit(ask)
        if self._use_async_quorum:
            return None
        quorum = self.wait_quorum()
        self._apply_pending_state()
        return quorum

    def wait_quorum(self) -> Quorum:
        """Wait for the quorum that ``start_quorum`` asked for.

        Raises:
            QuorumTimeout, ManagerError: as for ``start_quorum``.
            RuntimeError: ``start_quorum`` was not called.
        """
        if self._future is None:
            raise RuntimeError("call start_quorum() first")
        return self._future.result()

    def _run_quorum(
        self, allow_heal: bool, shrink_only: bool, limit: float, failures: int, target: int, min_replicas: int
    ) -> Quorum:
        answer = self._session.ask(
            lambda request: RankJoin(
                request=request,
                group_rank=self._rank,
                step=self._step,
                state_address=self._states.address,
                shrink_only=shrink_only,
                commit_failures=failures,
                min_members=min_replicas if self._waits_for_minimum else 1,
                target_members=target,
                join_timeout=self._join_timeout,
                timeout=limit,
                committed_in=self._committed_in,
            ),
            limit,
        )
        assert isinstance(answer, RankQuorum)
        before = self._quorum
        quorum = self._quorum = Quorum(answer.quorum_id, answer.participants)
        plan = self._plan = compute_plan(
            quorum.quorum_id,
            quorum.participants,
            replica_id=self.replica_id,
            group_rank=self._rank,
            init_sync=self._init_sync,
        )
        asynchronous = self._use_async_quorum or not allow_heal
        self._participation = participation(
            plan, use_async_quorum=asynchronous, mode=self._mode, min_replica_size=min_replicas
        )
        try:
            if allow_heal and plan.recover_dst_replica_ranks:
                # First of all, because others wait for the state even if this rank gets no process group.
                self._states.offer(plan.quorum_id, plan.max_step, self._full_state)
            if before is None or before.quorum_id != quorum.quorum_id or self._group.size == 0:
                incarnations = {replica.incarnation for replica in quorum.participants}
                self._group.configure(
                    plan.store_address,
                    f"seamark/replicas/{plan.quorum_id}/{self._rank}",
                    plan.replica_rank,
                    plan.replica_world_size,
                    self._connect_timeout,
                    gone=lambda: self._is_closed or bool(incarnations & self._session.lost),
                )
            if allow_heal and plan.heal:
                self._heal(plan, quorum)
        except (RuntimeError, OSError) as error:
            if self._is_closed:
                raise ManagerError("UNREACHABLE", CLOSED) from error
            # The next quorum tries again, without the members that were lost.
            self.report_error(error)
        return quorum

    # --- healing -------------------------------------------------------------------------------------------

    def _heal(self, plan: HealingPlan, quorum: Quorum) -> None:
        """Fetch the state of another replica group. It is applied later, on the main thread."""
        self._healing = True
        source = next(
            participant.incarnation
            for participant in quorum.participants
            if participant.address == plan.recover_src_manager_address
        )
        self._pending_state = self._source.fetch(
            plan,
            connect_timeout=self._connect_timeout,
            timeout=self._timeout,
            gone=lambda: self._is_closed or source in self._session.lost,
        )

    def _full_state(self) -> dict[str, Any]:
        return {
            "step": self._plan.max_step if self._plan else self._step,
            "committed_in": self._committed_in,
            "batches_committed": self._batches_committed,
            "user": self._state_to_send(),
        }

    def _state_to_send(self) -> Any:
        return without_meshes(self._state_dict()) if self._state_dict is not None else None

    def _apply_pending_state(self) -> None:
        state, self._pending_state = self._pending_state, None
        if state is None:
            return
        if self._load_state_dict is not None and self._state_dict is not None:
            self._load_state_dict(with_meshes(state["user"], self._state_dict))
        self._step, self._committed_in = state["step"], state["committed_in"]
        self._batches_committed = state["batches_committed"]
        self._healing = False

    # --- collectives ---------------------------------------------------------------------------------------

    def allreduce(self, tensor: torch.Tensor, reduce_op: Any = None) -> ManagedWork:
        """All-reduces a tensor in place across the participating replica groups, averaging by default.

        After the first error of a step this does nothing any more, and the step will not be committed.

        Args:
            tensor: any shape. A replica group that does not take part contributes zeros.
            reduce_op: a ``torch.distributed.ReduceOp``; the average if None.

        Raises:
            ValueError: the tensor has an integer or boolean dtype, and the operation is an average.
        """
        averages = reduce_op is None or reduce_op == dist.ReduceOp.AVG
        if averages and not (tensor.is_floating_point() or tensor.is_complex()):
            raise ValueError(
                f"allreduce can't average a tensor of {tensor.dtype}: convert it to floating point numbers, or give "
                "reduce_op=ReduceOp.SUM"
            )
        done: torch.futures.Future[Any] = torch.futures.Future()
        if self._error is not None:
            done.set_result(tensor)
            return ManagedWork(done)
        try:
            self.wait_quorum()
            _, count = self._participation
            if not self.is_participating():
                tensor.zero_()
            work = self._group.allreduce(tensor, None if averages else reduce_op)
        except (RuntimeError, OSError) as error:
            self.report_error(error)
            done.set_result(tensor)
            return ManagedWork(done)

        def average() -> None:
            if averages:
                tensor.div_(count)

        return ManagedWork(self._collectives.follow(work.get_future(), tensor, average))

    def _new_collectives(self) -> Collectives:
        def failed(error: Exception) -> None:
            if collectives is self._collectives:  # not of an earlier step
                self.report_error(error)

        collectives = Collectives(failed)
        return collectives

    def report_error(self, error: Exception) -> None:
        """Records an error so that the current step is not committed.

        The next quorum determines which replicas are alive.
        """
        if self._error is None:
            self._error = error
            log.warning("replica %s rank %d, step %d: %s", self.replica_id, self._rank, self._step, error)

    def errored(self) -> Exception | None:
        """Returns the first error of the current step, or None."""
        return self._error

    def _on_failure(self, event: FailureEvent) -> None:
        """Aborts the process group and any state fetch if the failed member belongs to the current quorum.

        Runs on the session's thread, because the main thread may be blocked in a collective with that member.
        """
        quorum = self._quorum
        lost = event.failure
        if quorum is not None and any(
            replica.replica_id == lost.member and replica.incarnation == lost.incarnation
            for replica in quorum.participants
        ):
            self._group.cut()
            self._give_up_timer.cancel()
            self._give_up_timer = threading.Timer(CUT_TIMEOUT, self._collectives.give_up)
            self._give_up_timer.daemon = True
            self._give_up_timer.start()
            self._source.cancel()  # this may be the lost member; the next quorum names another one

    # --- commit --------------------------------------------------------------------------------------------

    def should_commit(self, timeout: float | timedelta | None = None) -> bool:
        """Ends a step, and returns True if all ranks of this replica group may call ``optimizer.step()``.

        Raises:
            QuorumTimeout: the other ranks of this replica group did not vote in time, or there was no quorum.
            CommitFailures: more steps in a row failed than ``max_retries`` allows.
        """
        self._check_usable()
        quorum = self.wait_quorum()
        self._collectives.wait()
        try:
            if self._collectives:
                finish_kernels(self._group, self._timeout)
            if self._healing and self._error is None:
                self._apply_pending_state()
        except (RuntimeError, OSError) as error:
            self.report_error(error)
        plan = self._plan
        assert plan is not None
        limit = self._timeout if timeout is None else options.seconds("timeout", timeout)
        commit = self._error is None and self.num_participants() >= self._step_min_replicas
        # The step with which the whole replica group joined: some of its ranks may have healed, and others not.
        step = next(
            participant.step for participant in quorum.participants if participant.replica_id == self.replica_id
        )
        answer = self._session.ask(
            lambda request: CommitVote(request, self._rank, plan.quorum_id, step, commit, limit), limit
        )
        assert isinstance(answer, CommitDecision)
        self._collectives = self._new_collectives()
        if self._states.withdraw(WITHDRAW_TIMEOUT):
            log.warning(
                "replica %s rank %d: stopped sending its state, which took too long", self.replica_id, self._rank
            )
        if answer.commit:
            self._committed_in = next_commit(
                quorum.quorum_id, quorum.participants, step=self._step, committed_in=self._committed_in
            )
            self._step += 1
            if self._page is not None:
                self._page.step = self._step
                self._page.ping()
            self._batches_committed += self.num_participants()
            self._commit_failures = 0
            return True
        self._commit_failures += 1
        if self._max_retries is not None and self._commit_failures > self._max_retries:
            raise CommitFailures(
                f"replica {self.replica_id}: {self._commit_failures} steps in a row could not be committed, "
                f"max_retries={self._max_retries}; the last error: {self._error}"
            )
        return False

    # --- for the training loop -----------------------------------------------------------------------------

    def current_step(self) -> int:
        """The number of committed steps."""
        return self._step

    def batches_committed(self) -> int:
        """The number of batches in the committed steps, over all replica groups."""
        return self._batches_committed

    def num_participants(self) -> int:
        """Returns the number of participating replica groups in the last quorum, or 0 before the first quorum."""
        return self._participation[1]

    def participating_rank(self) -> int | None:
        """Returns this replica group's rank in the last quorum, or None if it is a spare or healing."""
        return self._participation[0]

    def is_participating(self) -> bool:
        """Returns whether this replica group contributes to all-reduces, as of the last quorum."""
        return self._participation[0] is not None and not (self._healing and self._use_async_quorum)

    def shutdown(self) -> None:
        """Leaves the job, so that other replica groups do not wait, and stops all threads.

        Repeated calls do nothing.
        """
        if os.getpid() != self._pid:
            return  # a forked child has its parent's sockets
        with self._closing_lock:
            if self._is_closed:
                return
            self._is_closed = True
        # On another thread: a restart in process could interrupt this one, and heartbeats would continue.
        closing = threading.Thread(target=self._cleanup.close, name="seamark-shutdown")
        closing.start()
        closing.join()

    def _stop_timer(self) -> None:
        self._give_up_timer.cancel()
        if self._give_up_timer.ident is not None:
            self._give_up_timer.join()

    def __enter__(self) -> Manager:
        return self

    def __exit__(self, *_: object) -> None:
        self.shutdown()

    def _check_usable(self) -> None:
        if os.getpid() != self._pid:
            raise RuntimeError("a Manager works only in the process that made it: make another one after a fork")
        if self._is_closed:
            raise RuntimeError("this Manager was shut down: make another one")


def _number(given: int | None, variable: str, default: int) -> int:
    return given if given is not None else int(os.environ.get(variable) or default)
