"""Remembers the state of each node with its reason and time, its faults, its quarantine and its latest events.

``update`` compares the records with the nodes that beat. Nodes of guests have no record: they all are on one host, and
come and go with their users.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Mapping

from msgspec.structs import replace

from seamark._base.shortening import listed, shortened
from seamark._protocol.messages import Failure, NodeEvent, NodeStatus
from seamarkd.common.jobs import first_line
from seamarkd.coordinator.model.cluster import NODE_SILENT, Cluster
from seamarkd.coordinator.model.nodes.links import unreachable
from seamarkd.coordinator.model.nodes.node_states import (
    ABSENT,
    DAY,
    DAYS_COUNTED,
    LEAVING,
    NodeRecord,
    absent_state,
    present_state,
    recent_faults,
    with_fault,
)
from seamarkd.coordinator.model.nodes.quarantine import KEPT_FOR, SIGNS_KEPT, Sign, Trial
from seamarkd.coordinator.model.nodes.silent_hosts import is_awaited

log = logging.getLogger(__name__)

SILENT = "sends no heartbeat"
SHUT_DOWN = "the cluster was shut down"
LATE = 5.0
"""A gap between updates longer than this many seconds means that this daemon was paused.

It then can't know which nodes were silent.
"""
MANY = 0.3
"""Fraction of silent nodes above which a common cause is assumed, such as a network partition or power cut."""
MANY_SILENT = 300.0
"""Seconds that nodes have to come back when more than the fraction ``MANY`` are silent at once."""
LEFT_SHOWN = DAY
"""Seconds for which a node that has left is shown."""
LISTED = 1_000
"""Maximum number of absent nodes in one answer. Lost nodes come first."""
EVENTS_KEPT = 50
LONGEST_EVENT = 400


class NodeHistory:
    """The records of all nodes.

    Args:
        cluster: the nodes that have introduced themselves, and the slots that jobs use.

    Attributes:
        records: by node.
        is_urgent: a quarantine or a trial has changed, and should be stored before the job that moves for it.
    """

    def __init__(self, cluster: Cluster) -> None:
        self.records: dict[str, NodeRecord] = {}
        self.is_urgent = False
        self._cluster = cluster
        self._heard: dict[str, float] = {}
        """When each node was last heard from or, for an absent node, when its absence was detected."""
        self._updated_at = self._awake_since = -math.inf
        self._unsaved: set[str] = set()
        self._released = False

    @property
    def unix_offset(self) -> float:
        """The offset that converts the ``now`` arguments to Unix time."""
        return self._cluster.unix_offset

    # --- changes -------------------------------------------------------------------------------------------

    def update(self, now: float) -> None:
        """Updates the records from the current state of all nodes. Must be called every second."""
        if self._released:
            return
        if now - self._updated_at > LATE:
            self._awake_since = now
        self._updated_at = now
        nodes = self._cluster.nodes
        used = self._cluster.used_slots() if any(node.draining for node in nodes.values()) else {}
        reasons = unreachable(self._cluster.links)
        for job in self._cluster.jobs.values():
            reasons |= dict.fromkeys(job.waits.silent_since, f"{SILENT}; job {job.spec.name} waits for it")
        for name, node in nodes.items():
            if not node.user and (self.is_present(name) or node.last_beat > self._heard.get(name, -math.inf)):
                self._heard[name] = node.last_beat
                evidence = self._cluster.quarantined.get(name, "")
                state, reason = present_state(
                    node.draining, node.unhealthy, used.get(name, 0), reasons.get(name, ""), evidence
                )
                self._change(name, node.last_beat, state, reason, node.slots, node.address)
        self._miss_silent(now)
        self._forget_old(now)

    def _miss_silent(self, now: float) -> None:
        present = [name for name in self.records if self.is_present(name)]
        heard = {name: max(self._heard.get(name, -math.inf), self._awake_since) for name in present}
        silent = [name for name in present if now - heard[name] >= NODE_SILENT]
        missed = [name for name in silent if self.records[name].state not in LEAVING]
        many = len(missed) > 1 and len(missed) > MANY * len(present)
        all_jobs = self._cluster.jobs.values()
        for name in silent:
            if name in missed and any(is_awaited(now, job, name, now - heard[name]) for job in all_jobs):
                continue
            if name not in missed or not many or now - heard[name] >= MANY_SILENT:
                jobs = self._cluster.jobs_on(name)
                self._lose(now, name, heard[name], f"{SILENT}; it ran ranks of {listed(jobs)}" if jobs else SILENT)

    def _forget_old(self, now: float) -> None:
        """Forgets nodes that left so long ago that none of their faults counts any more, and old signs."""
        oldest = now + self.unix_offset - DAYS_COUNTED * DAY
        for name in [name for name, record in self.records.items() if record.state == "left" and record.since < oldest]:
            if name not in self._cluster.quarantined:
                self.forget(name)
        for name in list(self._cluster.suspects):
            record, since = self.records[name], now + self.unix_offset - KEPT_FOR
            if record.signs[0].at < since:
                self._put(name, replace(record, signs=[sign for sign in record.signs if sign.at >= since]))

    def lost(self, now: float, name: str, job: str) -> None:
        """Marks a node as lost after the lighthouse has reported its loss with ranks of ``job``."""
        if name not in self.records:
            self.update(now)  # the node may have come a moment ago
        if self.is_present(name):
            self._lose(now, name, now, f"{SILENT}; it ran ranks of {job}")

    def _lose(self, now: float, name: str, at: float, reason: str) -> None:
        before = self.records[name]
        self._heard[name] = now
        state, why = absent_state(before, reason)
        self._change(name, at, state, why, before.slots, before.address)
        if state == "lost":
            log.warning("a node is lost", extra={"node": name, "reason": why})
            self.faulted(at, name)

    def faulted(self, now: float, name: str, job: str = "", failure: Failure | None = None) -> None:
        """Counts a fault against a node, and adds an event if ``failure`` gives the rank failure behind it."""
        record = self.records.get(name)
        if record is not None and record.state not in LEAVING:
            self._put(name, replace(record, faults=with_fault(record.faults, now + self.unix_offset)))
            if failure is not None:
                self.add_event(now, name, "fault", first_line(failure.cause.text), job, failure.rank)

    def add_event(self, now: float, name: str, kind: str, text: str, job: str = "", rank: int = -1) -> None:
        """Appends a ``NodeEvent`` to the node's history."""
        if (record := self.records.get(name)) is not None:
            event = NodeEvent(now + self.unix_offset, kind, shortened(text, LONGEST_EVENT), job, rank)
            self._put(name, replace(record, events=[*record.events, event][-EVENTS_KEPT:]))

    # --- quarantine ----------------------------------------------------------------------------------------

    def add_sign(self, name: str, sign: Sign) -> None:
        """Records a possible hardware fault for a known node."""
        record = self.records[name]
        self._put(name, replace(record, signs=[*record.signs, sign][-SIGNS_KEPT:]))

    def excuse(self, name: str, job: str) -> None:
        """Attributes a job's possible hardware faults on a known node to its script. ``job`` is the submission id."""
        record = self.records[name]
        signs = [replace(sign, is_excused=True) if sign.job == job else sign for sign in record.signs]
        self._put(name, replace(record, signs=signs))

    def quarantine(self, now: float, name: str, evidence: str, trial: Trial | None) -> None:
        """Puts a known node into quarantine."""
        if evidence != self.records[name].quarantine:
            log.warning("a node is in quarantine", extra={"node": name, "reason": evidence})
        self._put(name, replace(self.records[name], quarantine=evidence, trial=trial))
        self.is_urgent = True
        self.update(now)

    def set_trial(self, name: str, trial: Trial) -> None:
        """Starts or updates the trial of a known node."""
        self._put(name, replace(self.records[name], trial=trial))
        self.is_urgent = True

    def clear(self, now: float, name: str, why: str, *, keep: bool) -> None:
        """Ends the quarantine and the trial of a node, if it has any. With ``keep`` its signs stay."""
        record = self.records.get(name)
        if record is None:
            return
        self._put(name, replace(record, quarantine="", trial=None, signs=record.signs if keep else []))
        if record.quarantine:
            log.info("a node's quarantine has ended", extra={"node": name, "reason": why})
        if record.quarantine or record.trial is not None:
            self.add_event(now, name, "cleared", why)
            self.is_urgent = True
            self.update(now)

    # --- records -------------------------------------------------------------------------------------------

    def release(self, now: float) -> None:
        """Marks present nodes as left at cluster shutdown, so that the next coordinator does not report them lost."""
        for name in [name for name in self.records if self.is_present(name)]:
            record = self.records[name]
            self._change(name, now, "left", record.reason or SHUT_DOWN, record.slots, record.address)
        self._released = True

    def forget(self, name: str) -> None:
        """Forgets a node."""
        self.records.pop(name, None)
        self._heard.pop(name, None)
        self._index(name, NodeRecord("left", "", 0.0))
        self._unsaved.add(name)

    def _change(self, name: str, at: float, state: str, reason: str, slots: int, address: str) -> None:
        before = self.records.get(name) or NodeRecord("", "", 0.0)
        if (before.state, before.reason, before.slots, before.address) == (state, reason, slots, address):
            return
        if before.state == "lost" and state not in ABSENT:
            log.info("a lost node is back", extra={"node": name})
        since = before.since if before.state == state else at + self.unix_offset
        self._put(name, replace(before, state=state, reason=reason, since=since, slots=slots, address=address))
        if before.state != state:
            # The state is dated by a heartbeat, which may be older than the event that has caused the change.
            last = before.events[-1].at - self.unix_offset if before.events else at
            self.add_event(max(at, last), name, state, reason)

    def _put(self, name: str, record: NodeRecord) -> None:
        if record != self.records.get(name):
            self.records[name] = record
            self._unsaved.add(name)
            self._index(name, record)

    def _index(self, name: str, record: NodeRecord) -> None:
        """Updates the cluster's lookup tables of quarantined, suspect and on-trial nodes from a node's record."""
        cluster = self._cluster
        for index in (cluster.quarantined, cluster.suspects, cluster.trials):
            index.pop(name, None)
        if record.quarantine:
            cluster.quarantined[name] = record.quarantine
        if signs := sum(not sign.is_excused for sign in record.signs):
            cluster.suspects[name] = signs
        if record.trial is not None:
            cluster.trials[name] = record.trial

    # --- the database --------------------------------------------------------------------------------------

    def restore(self, records: Mapping[str, NodeRecord]) -> None:
        """Restores the node records that were loaded from the database."""
        self.records.update(records)
        for name, record in records.items():
            self._index(name, record)

    @property
    def has_unsaved(self) -> bool:
        """Whether records have changed since the last call of ``take_unsaved``."""
        return bool(self._unsaved)

    def take_unsaved(self) -> dict[str, NodeRecord | None]:
        """The records that have changed since the last call; None for a node that was forgotten."""
        changed = {name: self.records.get(name) for name in self._unsaved}
        self._unsaved.clear()
        self.is_urgent = False
        return changed

    def not_saved(self, names: Mapping[str, object]) -> None:
        """Marks records as unsaved after a failed write, so that ``take_unsaved`` returns them again."""
        self._unsaved |= names.keys()

    # --- questions -----------------------------------------------------------------------------------------

    def is_known(self, name: str) -> bool:
        """Whether this node has a record."""
        return name in self.records

    def is_present(self, name: str) -> bool:
        """Whether this node has a record, and is neither lost nor has left."""
        return name in self.records and self.records[name].state not in ABSENT

    def is_absent(self, name: str) -> bool:
        """Whether this node is lost or has left."""
        return name in self.records and self.records[name].state in ABSENT

    def lost_slots(self) -> dict[str, int]:
        """Returns the number of slots that each lost node had."""
        return {name: record.slots for name, record in self.records.items() if record.state == "lost"}

    def described(self, now: float, status: NodeStatus) -> NodeStatus:
        """The status of a node with its state, reason, time and faults."""
        record = self.records.get(status.node)
        if record is None:
            return status
        faults = recent_faults(record.faults, now + self.unix_offset)
        status = replace(status, state=record.state, reason=record.reason, since=record.since)
        return replace(status, faults=faults, quarantine=record.quarantine)

    def absent(self, now: float) -> list[NodeStatus]:
        """The nodes that are lost, and those that have left lately."""
        lately = now + self.unix_offset - LEFT_SHOWN
        found = [
            (record.state == "left", name, record.slots)
            for name, record in self.records.items()
            if record.state == "lost" or (record.state == "left" and record.since >= lately)
        ]
        return [self.described(now, NodeStatus(name, slots, 0)) for _, name, slots in sorted(found)[:LISTED]]
