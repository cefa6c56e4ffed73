"""Reports to the agent for `seamark.track` loops that run outside ``seamark.Wrapper``.

The agent detects hangs through the progress page. A background thread in the worker records there what a stalled rank
does, reports the rank's stack on request, and reports where the state was restored from. Its socket has its own
identity, so that the script can also call wrapped functions.
"""

from __future__ import annotations

import math
import os
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

from seamark._base.environment import PLAIN_LOOP_ROUTE, WorkerEnvironment
from seamark._base.timers import next_beat
from seamark._protocol.messages import FailureEvent, Stamps, Timeline, Whereabouts
from seamark._protocol.sockets import check_address
from seamark._worker.activity.progress import ProgressPage
from seamark._worker.calls.call import Call
from seamark._worker.connection.agent_client import AgentClient, Outbox
from seamark._worker.hangs.signs_of_life import Signs, interval
from seamark._worker.hangs.stacks import StacksOnSignal, explain, log_crashes
from seamark._worker.hangs.stall_observer import StallObserver
from seamark._worker.hangs.stall_timeouts import StallSettings
from seamark._worker.host import launched


class UnwrappedLoops:
    """Provides hang detection and restart reports for a worker's loops outside the wrapper."""

    def __init__(self, page: ProgressPage) -> None:
        self._page = page
        self._worker = WorkerEnvironment.for_reports()
        self._rank = launched.own_rank()
        # The ranks of a launcher share the incarnation of their worker.
        self._route = f"{self._worker.incarnation}{PLAIN_LOOP_ROUTE}{self._rank if launched.is_launched_rank() else ''}"
        self._observer = StallObserver(page, StallSettings.read(os.environ))
        self._open: set[object] = set()
        self._outbox = Outbox()
        self._reported = Stamps()
        self._signs = Signs(page)
        self._stacks = StacksOnSignal(page)
        log_crashes()
        address = check_address(self._worker.address)
        threading.Thread(target=self._serve, args=(address,), name="seamark-loops", daemon=True).start()

    @contextmanager
    def watched(self) -> Iterator[None]:
        """Enables the hang timeouts for as long as at least one `watched` block is open."""
        block = object()
        if not self._open:
            self._observer.begin()
            self._page.watch_unwrapped_loop(True)
        self._open.add(block)
        try:
            yield
        finally:
            if self._open == {block}:
                self.forget()
            self._open.discard(block)

    def forget(self) -> None:
        """Closes all open `watched` blocks, since the generator of a loop that was left early may linger."""
        if self._open:
            self._open.clear()
            self._page.watch_unwrapped_loop(False)

    def report(self, call: Call) -> None:
        """Tells the coordinator where the state has come from, until this process has made its first step."""
        stamps = Stamps(**call.restore_report(call.stamps))
        if self._reported.first_step < 0 and stamps != self._reported:
            self._reported = stamps
            self._outbox.post(self._timeline(stamps))

    def _timeline(self, stamps: Stamps, whereabouts: Whereabouts | None = None) -> Timeline:
        who = self._worker
        return Timeline(who.job, who.member, who.incarnation, -1, 0, stamps, whereabouts, plain_loop=True)

    def _serve(self, address: str) -> None:
        agent = AgentClient(address, self._route, outbox=self._outbox)
        while True:
            now, turn = time.monotonic(), interval(self._page.timeouts.shortest)
            agent.wait(math.ceil((next_beat(now, turn) - now) * 1_000))
            self._stacks.check()
            if self._open:
                self._observer.look(time.monotonic())
                self._signs.ask()
            else:
                self._observer.rest()
            while (message := agent.receive()) is not None:
                if isinstance(message, FailureEvent):
                    self._explain()
            for report in self._outbox.take():
                agent.send(report)

    def _explain(self) -> None:
        def tell(whereabouts: Whereabouts) -> None:
            # It wakes no thread, so that a late answer leaves time for the stacks, too.
            self._outbox.messages.append(self._timeline(Stamps(), whereabouts))

        # The agent ends this process when it has the answer, which is therefore sent after the stacks are in the log.
        explain("ended, because the job hangs", self._rank, tell)
