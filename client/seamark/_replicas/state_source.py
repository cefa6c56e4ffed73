"""Finds out from the manager of another replica group where its state is, and fetches it."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from typing import Any

import zmq

from seamark._protocol.keys import Key
from seamark._protocol.messages import StateAddress, StateAddressRequest
from seamark._replicas.healing import HealingError, fetch_state
from seamark._replicas.plan import HealingPlan
from seamark._replicas.rank import RankSession

log = logging.getLogger(__name__)


class StateSource:
    """The replica group from which this rank heals."""

    def __init__(self, context: zmq.Context[Any], key: Key | None, secret: Callable[[], bytes], rank: int) -> None:
        self._context = context
        self._key = key
        self._secret = secret
        self._rank = rank
        self._session: RankSession | None = None

    def fetch(self, plan: HealingPlan, *, connect_timeout: float, timeout: float, gone: Callable[[], bool]) -> Any:
        """The state that the plan names. ``gone`` tells whether its owner was lost, or this Manager is closed."""
        began = time.monotonic()
        session = RankSession(self._context, plan.recover_src_manager_address, lambda _: None, self._key)
        self._session = session
        try:
            if gone():  # ``cancel`` may have been called before the session was there
                raise HealingError(f"replica rank {plan.recover_src_replica_rank} was lost before it sent its state")
            where = session.ask(lambda request: StateAddressRequest(request, self._rank), connect_timeout)
        finally:
            self._session = None
            session.close()
        assert isinstance(where, StateAddress)
        state = fetch_state(
            where.address, self._secret, quorum_id=plan.quorum_id, step=plan.max_step, timeout=timeout, gone=gone
        )
        log.info(
            "rank %d: fetched the state of step %d from replica rank %s in %.0f ms",
            self._rank,
            plan.max_step,
            plan.recover_src_replica_rank,
            (time.monotonic() - began) * 1e3,
        )
        return state

    def cancel(self) -> None:
        """End a running ``fetch`` on another thread, because the owner of the state may be lost."""
        session = self._session
        if session is not None:
            session.close()
