"""A worker's connection to its agent, on a thread of its own.

This *monitor thread* owns the socket. The main thread gives it messages and waits for answers. Failure events go to a
callback on the monitor thread, because the main thread may be blocked in a collective. Requests are repeated until they
are answered, so a restarted agent or lighthouse costs a moment and no request. If the monitor thread fails, the call
ends, because this process would not hear of failures any more.
"""

from __future__ import annotations

import itertools
import logging
import math
import os
import queue
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from seamark._base.environment import WorkerEnvironment
from seamark._base.exceptions import AgentConnectionError, RestartAbort, StaleMemberError
from seamark._base.passwords import without_passwords
from seamark._base.scheduling import be_prompt
from seamark._base.shortening import shortened
from seamark._base.timers import next_beat
from seamark._protocol.codec import encode, expect
from seamark._protocol.messages import (
    RANKS,
    AbortJob,
    Cause,
    Complete,
    Completed,
    Failure,
    FailureEvent,
    JobAborted,
    Join,
    MemberFaulted,
    MemberStuck,
    Message,
    QuorumAnswer,
    QuorumReset,
    Refused,
    SharedState,
    Snapshot,
    Stamps,
    Timeline,
    Whereabouts,
    WorkerHello,
)
from seamark._protocol.sockets import check_address
from seamark._worker.connection.agent_client import AgentClient, Outbox
from seamark._worker.connection.notices import advice_of, hand_over
from seamark._worker.errors.error_report import TEXT_LIMIT

log = logging.getLogger(__name__)
# At import, which a keeper does before it forks workers: others wait for a replacement.
expect(Completed, FailureEvent, JobAborted, QuorumAnswer, QuorumReset, Refused, Snapshot)
expect(Complete, Join, MemberFaulted, Timeline, WorkerHello)  # a message is also decoded before it is sent

REPEAT_INTERVAL = 1.0
"""Seconds after which an unanswered request is sent again."""
INTERRUPT_INTERVAL = 0.1
"""Seconds between two attempts to free the main thread after the monitor thread has failed."""
FLUSH_TIMEOUT = 2.0
HAND_OVER = 0.1
"""Seconds that the main thread waits at most, so that the monitor thread can send. A thread that wants to run Python
waits for up to 5 ms (``sys.getswitchinterval()``) while another one runs."""

EVERY_ITERATION = 2**53
Answer = QuorumAnswer | QuorumReset | Completed | Refused | JobAborted


class _SessionHistory:
    """Counters and the last quorum, which all wrapped calls of a process share."""

    def __init__(self) -> None:
        self.calls = itertools.count()
        self.requests = itertools.count(1)
        self.last: QuorumAnswer | None = None


_process = _SessionHistory()


class Session:
    """A worker's connection to its agent for one wrapped call.

    Args:
        environment: this worker's place in the job.
        on_failure: called on the monitor thread with the iteration that a published failure ends. It is called again
            until it returns True, which means that the main thread has left the function. After a failure of the
            monitor thread itself it gets ``EVERY_ITERATION``.
        on_turn: called on the monitor thread at least every ``turn`` seconds.
        turn: the interval of ``on_turn`` in seconds. Each call wakes the thread, which takes time from training.
    """

    def __init__(
        self,
        environment: WorkerEnvironment,
        on_failure: Callable[[int], bool],
        on_turn: Callable[[], None],
        turn: float,
    ) -> None:
        self._worker = environment
        self._me = (environment.job, environment.member, environment.incarnation)
        self.call = next(_process.calls)
        """The number of this call among the wrapped calls of the script."""
        self._on_failure = on_failure
        self._on_turn = on_turn
        self._turn = turn
        self._outbox = Outbox()
        self._sent = threading.Event()
        self._answers: queue.SimpleQueue[Answer | AgentConnectionError] = queue.SimpleQueue()
        self._pending: Join | Complete | None = None
        self._closing = False
        self._ended_iteration: int | None = None
        self.hung = -1
        """The last iteration that a hang has ended."""
        self.raised = -1, ""
        """The last iteration that a rank's exception has ended, and the text of it."""
        self.aborted: str | None = None
        """Why the whole job was ended; None while it was not."""
        self._broken: AgentConnectionError | None = None
        self._over = threading.Event()
        """Set when the job was ended or the monitor thread has failed."""
        self._address = check_address(environment.address)
        self._thread = threading.Thread(target=self._serve, name="seamark-monitor", daemon=True)
        self._thread.start()

    def join(self, keys: dict[str, str], *, after_fault: bool) -> QuorumAnswer | None:
        """Wait for the next quorum; None if the job has completed meanwhile.

        Args:
            keys: what the other members need to know of this one.
            after_fault: the members' state may be damaged, so the quorum gets a new id even with the same members.

        Raises:
            StaleMemberError: this process has been replaced.
            RestartAbort, AgentConnectionError: as for ``check``.
        """
        while True:
            last = _process.last
            answer = self._ask(
                Join(
                    **self._about_call(),
                    iteration=last.iteration if last else -1,
                    restarts=last.restarts if last else 0,
                    quorum_id=last.quorum_id if last else 0,
                    quorum_members=[member.member for member in last.members] if last else [],
                    commit_failures=1 if after_fault else 0,
                    keys=keys,
                )
            )
            if isinstance(answer, QuorumAnswer):
                _process.last = answer
                return answer
            if isinstance(answer, Completed):
                return None

    def complete(self, iteration: int) -> bool:
        """Report that the function has returned, and wait for the other ranks; False if a fault ended the iteration.

        Raises as ``join`` does.
        """
        return isinstance(self._ask(Complete(**self._about_call(), iteration=iteration)), Completed)

    def _about_call(self) -> dict[str, Any]:
        who = self._worker
        about = {"job": who.job, "member": who.member, "incarnation": who.incarnation, "generation": who.generation}
        return {**about, "group": RANKS, "request": next(_process.requests), "call": self.call}

    def faulted(self, iteration: int, cause: Cause, at: float) -> None:
        """Report that the function has raised. The report has been sent when this returns."""
        self._sent.clear()
        self._post(MemberFaulted(*self._me, iteration, cause, at))
        self._sent.wait(HAND_OVER)

    def stuck(self) -> None:
        """Ask to be replaced, because the main thread can't be freed. Called on the monitor thread."""
        self._post(MemberStuck(*self._me))

    def timeline(self, ended_iteration: int, iteration: int, stamps: Stamps) -> None:
        """Report the times of a restart."""
        self._post(Timeline(*self._me, ended_iteration, iteration, stamps))

    def tell_whereabouts(self, iteration: int, whereabouts: Whereabouts) -> None:
        """Report where this rank is when a hang ends the iteration."""
        self._post(Timeline(*self._me, iteration, iteration, Stamps(), whereabouts))

    def share(self, version: int, text: str) -> None:
        """Report a change of the job's shared state."""
        self._post(SharedState(*self._me, version, text))

    def abort_job(self, abort: RestartAbort) -> None:
        """End the whole job."""
        sentence = shortened(without_passwords(abort.reason), TEXT_LIMIT) or "RestartAbort"
        code, options = advice_of(abort)
        # Otherwise the end of this process may overtake the reason.
        if not hand_over(AbortJob, reason=sentence, code=code, options=options):
            self._post(AbortJob(*self._me, sentence, code, options))

    def close(self) -> None:
        """Send what is left and end the thread. Its socket and descriptors are closed when this returns.

        Messages that a leftover thread of the function sends later are dropped.
        """
        self._closing = True
        self._outbox.post()
        self._thread.join()
        self._outbox.close()

    def rest(self, seconds: float) -> None:
        """Sleeps for ``seconds``, but raises like ``check`` as soon as the wrapped call can't continue."""
        self._over.wait(seconds)
        self.check()

    def check(self) -> None:
        """Raises if the wrapped call can't continue.

        Raises:
            RestartAbort: the whole job was ended.
            AgentConnectionError: the monitor thread has failed.
        """
        if self.aborted is not None:
            raise RestartAbort(self.aborted)
        if self._broken is not None:
            raise self._broken

    def _ask(self, request: Join | Complete) -> Answer:
        encode(request)  # raise in the caller if it can't be sent
        self._pending = request
        self.check()
        self._post(request)
        answer = self._answers.get()
        if isinstance(answer, Refused):
            raise StaleMemberError(answer.reason)
        self.check()
        if isinstance(answer, AgentConnectionError):
            raise answer
        return answer

    def _post(self, message: Message) -> None:
        encode(message)
        self._outbox.post(message)

    def _serve(self) -> None:
        try:
            be_prompt()
            warn = partial(log.warning, "dropped a frame from the agent: %s")
            agent = AgentClient(self._address, self._worker.incarnation, outbox=self._outbox, on_unreadable=warn)
            try:
                self._talk(agent)
            finally:
                agent.close(int(FLUSH_TIMEOUT * 1_000))
        except Exception as error:
            self._fail(error)

    def _talk(self, agent: AgentClient) -> None:
        self._send(agent, self._hello())
        repeat_at = time.monotonic() + REPEAT_INTERVAL
        while not self._closing or self._outbox.messages:
            woken = agent.wait(self._pause_ms(repeat_at))
            self._on_turn()
            if woken:
                for outgoing in self._outbox.take():
                    self._send(agent, outgoing)
                    repeat_at = time.monotonic() + REPEAT_INTERVAL
                self._sent.set()
                while (message := agent.receive()) is not None:
                    self._handle(message)
            if self._ended_iteration is not None and self._on_failure(self._ended_iteration):
                self._ended_iteration = None
            pending = self._pending
            if pending is not None and time.monotonic() >= repeat_at:
                repeat_at = time.monotonic() + REPEAT_INTERVAL
                self._send(agent, self._hello())
                self._send(agent, pending)

    def _fail(self, error: Exception) -> None:
        """Ends the wrapped call after a failure of the monitor thread, wherever the main thread is."""
        broken = AgentConnectionError(
            "the thread that talks to this node's agent has failed, so this rank would not hear of failures: "
            f"{type(error).__name__}: {error}"
        )
        broken.__cause__ = error
        log.error("%s", broken)
        self._broken = broken
        self._over.set()
        self._answers.put(broken)
        freed = False
        while not (freed or self._closing):
            # The callback itself may have failed. A main thread that is free already notices the error at its next
            # call.
            with suppress(Exception):
                freed = self._on_failure(EVERY_ITERATION)
            if not freed:
                time.sleep(INTERRUPT_INTERVAL)

    def _pause_ms(self, repeat_at: float) -> int:
        if self._ended_iteration is not None:
            return 0
        now = time.monotonic()
        until = next_beat(now, self._turn)
        if self._pending is not None:
            until = min(until, repeat_at)
        return max(0, math.ceil((until - now) * 1_000))

    def _hello(self) -> WorkerHello:
        return WorkerHello(*self._me, os.getpid(), wrapped=True)

    def _send(self, agent: AgentClient, message: Message) -> None:
        if not agent.send(message):
            log.warning(
                "the agent is not reading messages: %s was dropped; requests are retried", type(message).__name__
            )

    def _handle(self, message: Message) -> None:
        match message:
            case FailureEvent(group=group) if group == RANKS:
                self._failed(message.failure)
            case Snapshot():
                for event in message.failures:
                    if event.group == RANKS:
                        self._failed(event.failure)
                for quorum in message.quorums:
                    # The other ranks have continued without this host, under a lighthouse that did not know of it.
                    if quorum.group == RANKS:
                        self._end(quorum.iteration - 1)
            case QuorumAnswer() | QuorumReset() | Completed():
                mine = self._worker.member
                if any(asker.member == mine and self._is_pending(asker.request) for asker in message.recipients):
                    self._answer(message)
            case JobAborted():
                self.aborted = message.reason
                self._over.set()
                if self._pending is not None:
                    self._answer(message)
                else:
                    self._end(EVERY_ITERATION)
            case Refused():
                if message.code in ("STALE_GENERATION", "UNKNOWN_MEMBER") and self._pending is not None:
                    self._answer(message)
            case _:
                pass

    def _failed(self, failure: Failure) -> None:
        if failure.cause.kind == "hang":
            self.hung = max(self.hung, failure.iteration)
        if failure.cause.kind == "exception" and not failure.cause.communication:
            self.raised = max(self.raised, (failure.iteration, failure.cause.text))
        self._end(failure.iteration)

    def _end(self, iteration: int) -> None:
        self._ended_iteration = max(iteration, -1 if self._ended_iteration is None else self._ended_iteration)

    def _is_pending(self, request: int) -> bool:
        pending = self._pending
        return pending is not None and pending.request == request

    def _answer(self, answer: Answer) -> None:
        self._pending = None
        self._answers.put(answer)
