"""Runs one call of a wrapped function, including all of its in-process restarts.

The quorum determines which ranks participate (``session``). A fault interrupts the function (``interrupt``, ``abort``,
``fence``), its leaked resources are closed (``left_open``), and the function runs again with the store prefix of the
next iteration. The lighthouse decides membership and numbers the iterations.
"""

from __future__ import annotations

import functools
import gc
import logging
import os
import sys
import threading
import time
import typing
from collections.abc import Callable
from contextlib import nullcontext, suppress
from dataclasses import replace
from typing import Any, NoReturn

from seamark._base.environment import RESTART_ALL_EXIT_CODE, STORE, WorkerEnvironment
from seamark._base.exceptions import RankDiscarded, RestartAbort, RestartError, RestartInterrupt, StoreUnreachableError
from seamark._failures.backoff import SHORT_LIFE, pause
from seamark._failures.cuda import loses_context
from seamark._failures.repeats import may_pass
from seamark._protocol.messages import QuorumAnswer, Stamps, StoreAddress
from seamark._shared_state import counters
from seamark._shared_state.state_dict import ENVIRONMENT as SHARED_STATE
from seamark._shared_state.state_dict import StateDict
from seamark._torch import async_saves, communicators, gpu, nccl
from seamark._torch.aborts import ProcessGroups
from seamark._torch.distributed import group_names
from seamark._torch.rendezvous import EnvRendezvous
from seamark._worker.activity.canaries import worker_page
from seamark._worker.activity.progress import Activity, Phase, Timeouts
from seamark._worker.activity.progress_signs import signs_of
from seamark._worker.activity.sections import forget_open_sections
from seamark._worker.calls.frameworks import forget_process_group
from seamark._worker.calls.running_calls import running
from seamark._worker.connection.notices import tell_user
from seamark._worker.connection.session import Session
from seamark._worker.errors.error_report import (
    clear_frames,
    describe,
    forget_recorded_error,
    from_script,
    is_communication_error,
)
from seamark._worker.hangs.frames import main_frame
from seamark._worker.hangs.native_block import GPU_STUCK_AFTER, STUCK_AFTER, NativeBlock
from seamark._worker.hangs.signs_of_life import Signs, interval
from seamark._worker.hangs.stacks import StacksOnSignal, explain, in_collective, log_crashes
from seamark._worker.hangs.stall_observer import StallObserver
from seamark._worker.hangs.stall_timeouts import PAUSES, StallSettings
from seamark._worker.stops import fence, preemption
from seamark._worker.stops.fence import Fence
from seamark._worker.stops.interrupt import REPEAT_INTERVAL, Interrupter
from seamark._worker.user_stops import QUIT_REASON, has_quit_debugger
from seamark.inprocess import returned, same_files
from seamark.inprocess.call_wrapper import CallWrapper
from seamark.inprocess.components import ABORT_TIMEOUT, Components
from seamark.inprocess.initialize import limits_itself
from seamark.inprocess.left_open import LeftOpen
from seamark.inprocess.placement import place
from seamark.inprocess.rank_assignment import keys_of
from seamark.inprocess.spare_store import SpareStore
from seamark.inprocess.state import NODE_KEY, Mode, State, export

log = logging.getLogger("seamark.inprocess.wrapper")


STORE_TIMEOUT = 10.0
"""Seconds to connect to the job's TCPStore."""
NOT_RUN = (
    "the wrapped function returns None on ranks that did not run it, such as spares, and those ranks still run the "
    "code after the call: make sure that they write no results there"
)


class Restarter:
    """Runs one call of a wrapped function on this rank, and restarts the function after each fault.

    ``timeouts`` apply to this rank alone. ``stall_settings`` are those of the hang rule; None if it does not apply.
    """

    def __init__(
        self,
        worker: WorkerEnvironment,
        components: Components,
        timeouts: Timeouts,
        stall_settings: StallSettings | None,
        interrupt_signal: int,
    ) -> None:
        self._worker = worker
        self._components = components
        self._keys = keys_of(self._components.assignment, worker.rank, worker.world_size)
        if worker.alone:
            self._keys[NODE_KEY] = worker.node
        self._state = State.from_env()
        self._local_rank = self._state.local_rank
        self._fn_exception: Exception | None = None
        self._user_abort: tuple[int, threading.Thread | None] = (-1, None)
        """The last iteration for which the ``abort`` component was called, and its thread."""
        self._interrupter = Interrupter(interrupt_signal)
        self._groups = ProcessGroups(self._interrupter.atomic)
        self._rendezvous = EnvRendezvous()
        self._spare_store = SpareStore(STORE_TIMEOUT)
        self._page = worker_page(worker.incarnation)
        self._inside = -1
        """The iteration whose process groups exist; -1 for none."""
        self._cut_lock = threading.Lock()
        self._native_block = NativeBlock(threading.get_native_id())
        self._ask_for_replacement_at = 0.0
        self._explained = -1
        """The last iteration whose stacks were written to the log."""
        self._end_stamps: dict[int, dict[str, float]] = {}
        """Per iteration, when this rank learned of its failure and when it had aborted its process groups.

        Stored separately because the timeline of the previous restart may not have been reported yet.
        """
        self._reported = False
        self._pinged = -1
        """The last iteration with a ``ping()``."""
        self._ended_iteration = -1
        self._entered_at = 0.0
        self._futile_restarts = 0
        """Restarts in a row without a step of this rank in between."""
        self._quorum: QuorumAnswer | None = None
        self._client: Any = None
        """The iteration's client of the job's TCPStore."""
        self._grad_enabled: bool = sys.modules["torch"].is_grad_enabled()
        self.call = CallWrapper(self._interrupter, self._page)
        os.environ.update(nccl.settings(os.environ))
        # A wrapped function may have run before this one.
        forget_process_group()
        # Keep the garbage collector away from what exists already. Looking through it took 200 ms of each restart.
        gc.freeze()
        self._left_open = LeftOpen()
        self._groups.install()
        self._rendezvous.install()
        self._page.timeouts = timeouts
        self._page.describe(Activity.UNOBSERVED, "")
        self._observer = None if stall_settings is None else StallObserver(self._page, stall_settings, timeouts)
        self._begin_observing()
        self._page.wrapped = True
        self._page.limits_itself = limits_itself(components.initialize)
        preemption.attach(self._call_at_ping, self.call.atomic)
        fence.guard_torch_save()
        turn = interval(timeouts.soft or self._page.timeouts.shortest)
        self._signs = Signs(self._page)
        self._stacks = StacksOnSignal(self._page)
        log_crashes()
        self._session = Session(worker, self._give_up, self._on_turn, turn)
        self.call.state_dict = StateDict(os.environ.get(SHARED_STATE, ""), self._session.share)

    def __enter__(self) -> Restarter:
        return self

    def _call_at_ping(self, action: Callable[[], None]) -> None:
        self._page.at_ping = action

    def __exit__(self, *exception: object) -> None:
        preemption.attach(None, nullcontext)
        self._page.enter(Phase.OUTSIDE)
        self._session.close()
        if self._observer is not None:
            self._observer.rest()
        if exception[0] is None:
            fence.current = None
        self._stacks.close()
        self._spare_store.close()
        self._rendezvous.uninstall()
        self._groups.uninstall()
        self._interrupter.close()
        # This also unfreezes what the fork server froze. Counting that first would visit every object of torch.
        gc.unfreeze()

    # --- main thread ---------------------------------------------------------------------------------------

    def run[T](self, function: Callable[[], T]) -> T:
        """Call the function until an iteration has completed on all ranks."""
        try:
            with running(self.call):
                return typing.cast(T, self._iterate(function))
        except BaseException as error:
            if isinstance(error, RestartAbort) and self._session.aborted is None:
                self._session.abort_job(error)
            self._components.terminated(self._state)
            raise

    def _iterate(self, function: Callable[[], object]) -> object:
        after_fault = False
        result: object = returned.ABSENT
        while True:
            self._back_off()
            self.call.stamp("joined")
            self._page.enter(Phase.WAITING)
            quorum = self._session.join(self._keys, after_fault=after_fault)
            if quorum is None:
                if result is returned.ABSENT:
                    result = self._recall()
                break
            self._quorum = quorum
            self.call.stamp("answered")
            self._begin_observing()
            self._page.enter(Phase.WORKING)
            forget_recorded_error()
            self._update_state(quorum)
            try:
                if self._state.mode is Mode.ACTIVE:
                    self._enter(quorum)
                    result = self._interrupter.run(quorum.iteration, lambda: self._call(function))
                    self._report_timeline()
                    with suppress(RuntimeError, KeyError):  # the function's work is done, also without a store
                        returned.keep(self._client, self._worker, self._session.call, quorum.iteration, result)
                else:
                    # The other ranks train on without this one. Its state and gradients must not count later.
                    self.call.kept_live = None
                    result = returned.ABSENT
                self._page.enter(Phase.WAITING)
                if self._session.complete(quorum.iteration):
                    self._leave()
                    self._groups.close_old_connections()
                    break
            except RestartInterrupt as interrupt:
                self._after_fault(quorum.iteration, interrupt)
            except SystemExit:
                # Not a fault, although HostLeaves is also an Exception.
                raise
            except Exception as error:
                if has_quit_debugger() and type(error).__name__ == "BdbQuit":
                    raise RestartAbort(QUIT_REASON) from error
                if not self._interrupter.aborted(quorum.iteration):
                    at = time.monotonic()
                    self._fn_exception = error
                    _report_to_shards(error)
                    # Report before logging, because all other ranks wait for the report.
                    is_own = not may_pass(error) and not self._page.limits_itself
                    self._session.faulted(quorum.iteration, describe(error, is_own=is_own), at)
                    if not is_communication_error(error):
                        # Log the first error only; communication errors of other ranks follow from it.
                        _log_failure(self._state.rank, error)
                    if loses_context(error):
                        self._exit_without_gpu()
                self._after_fault(quorum.iteration, error)
            else:
                self._after_fault(quorum.iteration, None)
            after_fault = True
        if self._components.completion is not None:
            self._components.completion(self._state)
        if result is returned.ABSENT:
            tell_user(NOT_RUN)
            return None
        return result

    def _begin_observing(self) -> None:
        if self._observer is not None:
            PAUSES.forget_steps()
            self._observer.begin()

    def _recall(self) -> object:
        """Fetches the function's return value for a process that replaced a rank after the call completed.

        If the value is unavailable, requests a restart of all processes, or raises ``RestartError`` without daemons.
        """
        what = f"rank {self._worker.rank} was replaced after the wrapped function had returned"
        host, _, port = os.environ[STORE].rpartition(":")
        try:
            client, _ = self._spare_store.take(StoreAddress(host=host, port=int(port)))
            result = returned.recall(client, self._worker, self._session.call)
        except (LookupError, RuntimeError, StoreUnreachableError) as error:
            if self._worker.alone:
                raise RestartError(f"{what}, and {error}: start the job again") from None
            tell_user(f"{what}, and {error}: all processes are restarted")
            raise SystemExit(RESTART_ALL_EXIT_CODE) from None
        if result is not returned.ABSENT:
            tell_user(
                f"{what}. Its new process gets the same return value, but does not run the function: "
                "changes that the function made to other objects are missing there"
            )
        return result

    def _back_off(self) -> None:
        """Waits after repeated restarts without progress, because a required resource may need time to recover."""
        seconds = pause(self._futile_restarts)
        if seconds:
            log.warning("%d restarts without a ping() in between: waiting %.1f s", self._futile_restarts, seconds)
            self._page.enter(Phase.WAITING)
            self._session.rest(seconds)

    def _exit_without_gpu(self) -> NoReturn:
        """End this process, because only a new one gets a CUDA context. A normal exit might hang in CUDA."""
        log.error("this process has lost its CUDA context: it ends and is replaced")
        self._components.terminated(self._state)
        self._session.close()
        _exit_at_once(1)

    def _abort_nccl(self) -> None:
        """Starts aborting the NCCL groups, or exits if NCCL is too old for that. Can be called from any thread."""
        if _name_old_nccl():
            # So the agent waits for the exit code, and does not replace this process alone.
            self._page.say_goodbye()
            _exit_at_once(RESTART_ALL_EXIT_CODE)
        communicators.abort(nccl.backends())

    def _call(self, function: Callable[[], object]) -> object:
        # An interrupt at the start or the end of a ``torch.no_grad()`` block leaves gradients turned off.
        sys.modules["torch"].set_grad_enabled(self._grad_enabled)
        if self._components.initialize is not None:
            self._components.initialize(self._state)
        result = function()
        async_saves.wait()
        # The host runs ahead of the GPU, whose collectives may still fail or be aborted.
        gpu.synchronize()
        return result

    def _update_state(self, quorum: QuorumAnswer) -> None:
        self._state, dropped = place(
            self._components.assignment,
            quorum.members,
            self._worker.member,
            iteration=quorum.iteration,
            restarts=quorum.restarts,
            initial_world_size=self._worker.world_size,
            fn_exception=self._fn_exception,
        )
        if self._worker.alone:
            # Without a coordinator the roster has no local ranks.
            self._state = replace(self._state, local_rank=self._local_rank)
        self._fn_exception = None
        signs_of(self._page).begin(self._session.call)
        self._page.iteration = self.call.iteration = quorum.iteration
        self.call.state, self.call.restarts = self._state, self._state.restarts
        self.call.forget_restore()
        fence.current = self.call.fence = Fence(self._interrupter, quorum.iteration)
        if dropped:
            self._page.discarded = True
            raise RankDiscarded(f"rank {self._state.initial_rank} leaves the job: {dropped}")

    def _enter(self, quorum: QuorumAnswer) -> None:
        """Prepare the store and the environment of an iteration."""
        from torch.distributed import PrefixStore

        self._inside = quorum.iteration
        self._entered_at = time.monotonic()
        self._groups.close_old_connections()
        if self._interrupter.aborted(quorum.iteration):
            raise RestartInterrupt
        state = self._state
        unwanted = functools.partial(self._interrupter.aborted, quorum.iteration)
        client = self._groups.adopt(*self._spare_store.take(quorum.store, unwanted))
        if state.active_rank == 0:
            ranks = state.active_world_size
            counters.announce(client, iteration=quorum.iteration, restarts=quorum.restarts, ranks=ranks)
        if self._worker.alone:
            same_files.compare(client, "before the function")
        self.call.state_dict.bind(client, quorum.store.incarnation)
        store = PrefixStore(counters.process_group_prefix(quorum.iteration), client)
        export(state)
        self._rendezvous.offer(store, state.active_rank, state.active_world_size)
        self._client, self.call.store = client, store
        self.call.ping = self._first_ping

    def _first_ping(self) -> None:
        """The first ``ping()`` of an iteration ends the timeline of the restart. Later ones only write to memory."""
        self._page.ping()
        if self._pinged == self.call.iteration:
            # The function has stored ``call.ping`` in a variable, and still calls this method.
            return
        self._pinged = self.call.iteration
        self.call.stamp("first_step")
        # Starting a thread takes locks of Python's own, which an interrupt must not leave locked.
        with self._interrupter.atomic():
            self.call.ping = self._page.ping
            self._report_timeline()
            self._left_open.after_setup()
            if self._state.active_rank == 0:
                _name_old_nccl()
            if self._quorum is not None:
                self._spare_store.prepare(self._quorum.store, self._clear_up)

    def _clear_up(self, client: Any) -> None:
        """Remove what earlier iterations left in this process and in the store. Runs on the spare client's thread."""
        self._groups.settle()
        if self._worker.alone:
            same_files.compare(client, "at the first step")
        if self._state.active_rank == 0:
            counters.forget_before(client, self._state.iteration)

    def _after_fault(self, iteration: int, error: BaseException | None) -> None:
        forget_open_sections()
        self._page.enter(Phase.WORKING)
        self._note_fault(iteration)
        self.call.fence.abort_after_fault(self._abort_nccl)
        self._wait_for_gpu()
        self._report_timeline()
        self._ended_iteration = iteration
        has_worked = self._pinged == iteration or self._page.optimizer_steps or self._page.has_saved
        made_progress = has_worked or time.monotonic() - self._entered_at >= SHORT_LIFE
        self._futile_restarts = 0 if made_progress else self._futile_restarts + 1
        self._left_open.after_fault()
        if self.call.kept_live is not None:
            self.call.kept_live.close_loaders()
        if error is not None:
            clear_frames(error)
        self._begin_user_abort(iteration)
        forget_process_group()
        self._leave()
        gpu.empty_cache()
        self._left_open.name_processes()
        self.call.stamp("left")
        self._reported = False
        _, aborting = self._user_abort
        if aborting is not None:
            aborting.join(ABORT_TIMEOUT)
        self._session.check()
        self._components.clean_up(replace(self._state, fn_exception=self._fn_exception))

    def _note_fault(self, iteration: int) -> None:
        """Records this rank's error and started collectives for diagnosis, while the process groups still exist."""
        own = self._fn_exception
        is_own = own is not None and not is_communication_error(own)
        raised_in, error = self._session.raised
        interrupted = not is_own and raised_in == iteration
        error = error if interrupted else describe(own).text if own is not None and is_own else ""
        signs_of(self._page).fault(error, nccl.collectives_begun(list(group_names())), interrupted=interrupted)

    def _wait_for_gpu(self) -> None:
        """Waits for aborted GPU work to finish, and exits the process if it does not.

        Call it before freeing any tensor, because a hanging abort blocks deallocation too.
        """
        if gpu.is_used() and not gpu.finishes_within(GPU_STUCK_AFTER):
            log.error("the GPU reports an error, or is still busy %g s after the failure", GPU_STUCK_AFTER)
            self._exit_without_gpu()

    def _begin_user_abort(self, iteration: int) -> None:
        """Starts the user's ``abort`` component once per iteration, from the main or the monitor thread."""
        with self._cut_lock:
            if self._user_abort[0] < iteration:
                state = replace(self._state, fn_exception=self._fn_exception)
                self._user_abort = (iteration, self._components.begin_abort(state))

    def _leave(self) -> None:
        """Ends the iteration's async saves, then aborts and destroys its process groups and store clients."""
        self._rendezvous.offer(None)
        self._client = self.call.store = None
        self.call.state_dict.unbind()
        if async_saves.running():
            self._groups.cut()
        async_saves.end()
        with self._cut_lock:
            self._groups.cut()
            communicators.abort(nccl.backends(), communicators.ABORT_TIMEOUT)
            self._groups.release()
            self._inside = -1
        gc.collect()
        self._groups.drop_nccl_groups()

    def _report_timeline(self) -> None:
        """Report the times of a restart, once per iteration: after its first step, or when it ends without one."""
        if self._reported or self._quorum is None:
            return
        self._reported = True
        call = self.call
        stamps, call.stamps = call.stamps | self._end_stamps.pop(self._ended_iteration, {}), {}
        ready = self._groups.ready_at
        if ready is not None and ready >= stamps["answered"]:
            stamps["group_ready"] = ready
        self._session.timeline(self._ended_iteration, self._quorum.iteration, Stamps(**call.restore_report(stamps)))

    # --- monitor thread ------------------------------------------------------------------------------------

    def _on_turn(self) -> None:
        if self._observer is not None:
            if self._page.phase is Phase.WORKING:
                self._observer.look(time.monotonic())
            else:
                self._observer.rest()
        self._signs.ask()
        self._stacks.check()

    def _explain(self, iteration: int, why: str) -> None:
        """Logs and reports this rank's stack before it is interrupted or killed, once per iteration."""
        rank = self._state.active_rank
        if rank is not None and self._explained < iteration:
            self._explained = iteration
            explain(why, rank, functools.partial(self._session.tell_whereabouts, iteration))

    def _give_up(self, iteration: int) -> bool:
        """Aborts a failed iteration and interrupts the main thread.

        Returns True once the main thread has left the wrapped function.
        """
        quorum = self._quorum
        first = not self._interrupter.aborted(iteration)
        if quorum is not None and self._session.hung >= quorum.iteration:
            self._explain(quorum.iteration, "interrupted, because the job hangs")
        self._interrupter.abort(iteration)
        if quorum is None or quorum.iteration > iteration:
            return True
        stamps: dict[str, float] = {}
        if first:
            stamps["told"] = time.monotonic()
            self._end_stamps[quorum.iteration] = stamps
        with self._cut_lock:
            # Once the main thread has left this iteration, the groups that exist belong to the next one.
            inside = 0 <= self._inside <= iteration
            if inside:
                self._spare_store.free()
                self._groups.cut()
                self.call.fence.abort_when_safe(self._abort_nccl)
        if first:
            stamps["aborted"] = time.monotonic()
            self._native_block.restart()
        if (first or inside) and not self.call.fence.in_block:
            self._begin_user_abort(iteration)
        if self._interrupter.interrupt(REPEAT_INTERVAL):
            return True
        if self._is_stuck():
            self._ask_for_replacement()
        return False

    def _is_stuck(self) -> bool:
        """Whether the main thread will never leave the function."""
        uses_nccl = bool(nccl.groups()) or (gpu.is_used() and self._groups.is_creating)
        uses_gpu = uses_nccl or gpu.is_used() or gpu.is_starting(main_frame())
        if not self._native_block.is_blocked(self._interrupter.handled, uses_gpu=uses_gpu, uses_nccl=uses_nccl):
            return False
        # An atomic block has all the time that it needs, but not for a communicator whose ranks have left.
        return not self._interrupter.in_atomic or (uses_nccl and in_collective())

    def _ask_for_replacement(self) -> None:
        # Repeated, because an agent that is being restarted misses the request.
        now = time.monotonic()
        if now >= self._ask_for_replacement_at:
            if self._quorum is not None:
                self._explain(self._quorum.iteration, "can't be interrupted, and is replaced")
            self._ask_for_replacement_at = now + STUCK_AFTER
            log.warning("this process is blocked in a collective that can't be interrupted: asking for a replacement")
            self._session.stuck()


def _name_old_nccl() -> bool:
    """Warns and returns True if this process uses an NCCL version that is too old to be aborted."""
    if why := nccl.why_too_old():
        tell_user(f"{why}: each failure restarts all processes")
    return bool(why)


def _exit_at_once(code: int) -> NoReturn:
    with suppress(Exception):
        sys.stdout.flush()
        sys.stderr.flush()
    os._exit(code)


def _log_failure(rank: int, error: Exception) -> None:
    exc_info = type(error), error, from_script(error)
    log.error("rank %d failed, and all ranks restart in process", rank, exc_info=exc_info)


def _report_to_shards(error: Exception) -> None:
    """Reports ``error`` to the coordinator if shards are open, so that it can decide how to retry them."""
    shard_reports = sys.modules.get("seamark._shards.failure_reports")
    # An error that only says that a peer went away fails no shard. Its report would be used for the next failure.
    if shard_reports is not None and not is_communication_error(error):
        with suppress(Exception):
            shard_reports.report_exception(error)
