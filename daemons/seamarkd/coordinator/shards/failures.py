"""Decides what happens to a shard when the worker that has it fails.

``classification.py`` finds the kind of the failure and ``retry.py`` and ``narrowing.py`` the action. This file collects
the evidence and applies the action to the ledger.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Sequence

from msgspec.structs import replace

from seamark._failures.kinds import is_kind
from seamark._protocol.messages import LeftOut, ReportFailure, ShardDecision
from seamark._runtime_config import RuntimeConfig
from seamarkd.common.failure_patterns import Pattern
from seamarkd.coordinator.shards.classification import Evidence, classify
from seamarkd.coordinator.shards.ledger import Account, Lease, Ledger, ShardState
from seamarkd.coordinator.shards.narrowing import narrow
from seamarkd.coordinator.shards.retry import Decision, Failure, GiveUp, Quarantine, Retry, decide


class ShardFailures:
    """Decides on the failures of one job's shards. The arguments are those of ``JobShards``."""

    def __init__(
        self,
        config: RuntimeConfig,
        numbers: Callable[[], int],
        rng: random.Random,
        nodes: Callable[[], frozenset[str]],
        patterns: Sequence[Pattern],
    ) -> None:
        self._config = config
        self._numbers = numbers
        self._rng = rng
        self._nodes = nodes
        self._patterns = patterns
        self._reports: dict[str, ReportFailure] = {}
        """By incarnation: the worker's report of its own failure, until the failure is handled."""
        self._signals: Counter[tuple[str, int]] = Counter()
        """By node and status: how many workers a signal has ended."""

    def report(self, report: ReportFailure) -> None:
        """Stores a worker's report of its own failure, which comes before the worker or its iteration ends.

        A report without a kind and a text comes from the agent: it names the batch that the worker had when it ended.
        """
        known = self._reports.get(report.incarnation)
        if known is not None and not report.kind and not report.text and _position(known) == _position(report):
            return
        if known is None or is_kind(report.kind) or not is_kind(known.kind):
            # The kind that the script has reported is more precise than a later exception without a kind.
            self._reports[report.incarnation] = report

    def forget(self, incarnation: str) -> None:
        """Deletes the report of a worker whose failure was handled."""
        self._reports.pop(incarnation, None)

    def was_read_ahead(self, ledger: Ledger, lease: Lease) -> bool:
        """Whether the worker had not begun this shard when it failed."""
        report = self._reports.get(lease.holder.incarnation)
        return lease.lease_id != report.lease_id if report and report.lease_id else ledger.is_read_ahead(lease)

    def with_report(self, lease: Lease, evidence: Evidence) -> Evidence:
        """Adds the worker's own report, and how often this signal ended workers on this node."""
        status = evidence.status
        if status is not None and status < 0:
            self._signals[lease.holder.node, status] += 1
            if self._nodes() - {lease.holder.node}:
                # With a single node, a bad node looks like bad data, and the shard could not go elsewhere.
                evidence = replace(evidence, repeats=self._signals[lease.holder.node, status] - 1)
        report = self._reports.get(lease.holder.incarnation)
        if report is None:
            return evidence
        batch = report.batch if report.batch >= 0 else None
        samples = report.start, report.stop
        return replace(evidence, reported=report.kind, reported_text=report.text, batch=batch, samples=samples)

    def decide(self, now: float, unix: float, ledger: Ledger, lease: Lease, evidence: Evidence) -> ShardDecision:
        """Ends the lease, and retries, quarantines or gives up the shard. ``unix`` is the Unix time."""
        account = ledger.account(lease.shard)
        verdict = classify(evidence, self._patterns)
        failure = Failure(
            verdict=verdict,
            shard=f"{ledger.spec.name}/{lease.shard}",
            batch=evidence.batch,
            samples=evidence.samples,
            node=lease.holder.node,
            worker=lease.holder.member,
            process=lease.holder.consumer,
            progressed=account.progress > account.failed_at,
            is_caught=evidence.is_caught,
        )
        decision = decide(failure, account.budgets, self._config, self._rng, now)
        decision = narrow(failure, decision, now)
        _apply(now, ledger, lease, decision)
        return ShardDecision(
            number=self._numbers(),
            dataset=ledger.spec.name,
            shard=lease.shard,
            lease_id=lease.lease_id,
            member=lease.holder.member,
            node=lease.holder.node,
            batch=-1 if evidence.batch is None else evidence.batch,
            at=max(now, 0.0),
            kind=verdict.kind,
            evidence=verdict.evidence,
            confidence=verdict.confidence,
            action=type(decision.action).__name__,
            reason=decision.action.reason,
            unix=unix,
        )


def _position(report: ReportFailure) -> tuple[int, int, int, int]:
    return report.lease_id, report.batch, report.start, report.stop


def _apply(now: float, ledger: Ledger, lease: Lease, decision: Decision) -> None:
    action = decision.action

    def update(account: Account) -> None:
        account.budgets = decision.budgets
        account.failed_at = account.progress
        match action:
            case Retry(exclude_node=node) if node and node not in account.excluded:
                account.excluded.append(node)
            case Quarantine(batch=int(skipped), samples=(start, stop)):
                if skipped not in account.skip:
                    account.skip.append(skipped)
                if stop:
                    account.left_out.append(LeftOut(skipped, start, stop))
            case _:
                pass

    match action:
        case Retry(at=at):
            ledger.requeue(lease, at, update)
        case Quarantine(batch=None):
            ledger.close(lease, ShardState.QUARANTINED, update)
        case Quarantine(samples=(start, stop)) if stop and ledger.nothing_left(lease.shard, start, stop):
            ledger.close(lease, ShardState.QUARANTINED, update)
        case Quarantine():
            ledger.requeue(lease, now, update)
        case GiveUp():
            ledger.close(lease, ShardState.FAILED, update)
