"""Tracks whether this node accepts workers. It accepts none while it is draining or a health check fails."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import time
from collections.abc import Callable
from pathlib import Path

from seamark._protocol.messages import Message
from seamarkd.agent.health import Finding, HealthChecks, probe, summary
from seamarkd.agent.host.xids import XidWatch, own_addresses
from seamarkd.agent.rules.effects import Effect
from seamarkd.agent.rules.state import Node
from seamarkd.common.hardware_signs import UNCHECKED, calls_for_checks

log = logging.getLogger(__name__)

KERNEL_LOG = Path("/dev/kmsg")
SHORTEST_PAUSE = 2.0
"""Minimum seconds between rounds of health checks that are triggered by faults."""


class Availability:
    """The availability of one node. A node that drained before its agent restarted still drains.

    Args:
        node: what the agent's rules know of the node.
        perform: carries out effects.
        health: the checks that must pass.
        file: exists while the node drains, and says why.
    """

    def __init__(self, node: Node, perform: Callable[[list[Effect]], None], health: HealthChecks, file: Path) -> None:
        self._node = node
        self._perform = perform
        self._health = health
        self._file = file
        self._check_now = asyncio.Event()
        self._is_outdated = False
        """Whether the running checks are stale, because an operator may have repaired the node since they began."""
        self._xids: XidWatch | None = None
        if health.checks:
            node.begin_checks()
        if health.checks == ("gpu",):
            # This check is the default, and the driver may take seconds. A job may come right after ``seamark up``.
            node.checked("")
        if file.exists():
            node.drain(file.read_text())

    @property
    def has_checks(self) -> bool:
        """Whether the node has health checks."""
        return bool(self._health.checks)

    def changed(self) -> None:
        """Persists the drain state after a change, and triggers the health checks if the node is unchecked."""
        self._write_draining()
        if self._node.unhealthy == UNCHECKED:
            self._is_outdated = True
            self._check_now.set()
            if self._xids is not None:
                self._xids.forget()

    def sent(self, message: Message) -> None:
        """Triggers the health checks if this outgoing message reports a possible hardware fault."""
        if self._health.checks and calls_for_checks(message):
            self._check_now.set()

    def forget(self) -> None:
        """Clears the persisted drain state at shutdown, so that the next agent accepts workers."""
        self._file.unlink(missing_ok=True)

    async def check(self) -> None:
        """Runs the checks at the start, after each ``undrain``, after faults, and at every interval."""
        if "gpu" not in self._health.checks:
            await self._repeat()
            return
        with contextlib.closing(XidWatch(own_addresses(os.environ), KERNEL_LOG)) as self._xids:
            await self._repeat()

    async def _problem(self) -> str:
        try:
            findings = await probe(self._health.checks, self._health.directories, self._health.timeout)
        except OSError as error:
            return f"its health checks can't be run: {error}"
        return summary([Finding("gpu", self._xids.problem() if self._xids else ""), *findings])

    async def _repeat(self) -> None:
        while True:
            self._check_now.clear()
            self._is_outdated = False
            problem = await self._problem()
            if not self._is_outdated:
                before = self._node.unhealthy
                self._perform(self._node.checked(problem))
                if problem and problem != before:
                    log.error("this node takes no more jobs: %s", problem)
                elif before and not problem:
                    log.info("this node's health checks pass")
            ended = time.monotonic()
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._check_now.wait(), self._health.interval)
            if not self._is_outdated:
                # A job may fail again and again, and each round starts processes.
                await asyncio.sleep(ended + min(SHORTEST_PAUSE, self._health.interval) - time.monotonic())

    def _write_draining(self) -> None:
        try:
            if self._node.draining:
                self._file.write_text(self._node.draining)
            else:
                self._file.unlink(missing_ok=True)
        except OSError as error:
            log.error("can't write %s, which says that this node drains: %s", self._file, error)
