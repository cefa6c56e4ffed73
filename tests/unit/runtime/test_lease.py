"""Leader leases: the rules as tables, and simulated heads that pause, lose answers and have drifting clocks."""

from __future__ import annotations

import random
from dataclasses import dataclass, field

import pytest

from seamarkd.runtime.lease import FIRST_LOOK, LENGTH, LOOK, OWN_LENGTH, RENEWAL, Lease, Renewals, may_take
from support.proofs import seeds

SEEDS = seeds(50, 500)


@pytest.mark.parametrize(
    ("left", "own", "waited", "takes"),
    [
        (1.0, False, 9.0, False),
        (1.0, True, 0.0, True),
        (0.0, False, FIRST_LOOK, True),
        (-5.0, False, 0.1, False),
        (-5.0, True, 0.1, False),
        (-5.0, True, 9.0, True),
    ],
)
def test_a_daemon_takes_its_own_lease_or_one_that_has_ended(left: float, own: bool, waited: float, takes: bool) -> None:
    assert may_take(left, own=own, waited=waited) is takes


def test_a_standby_waits_one_lease_length_after_the_last_renewal_that_it_has_seen() -> None:
    renewals = Renewals()
    assert renewals.left(5.0, "a") == LENGTH
    assert renewals.left(6.0, "a") == LENGTH - 1.0
    assert renewals.left(6.5, "b") == LENGTH
    assert renewals.left(6.5 + LENGTH, "b") == 0.0


def test_a_lease_counts_from_the_request_and_a_late_answer_does_not_shorten_it() -> None:
    lease = Lease()
    assert not lease.holds(0.0)
    lease.granted(10.0)
    lease.granted(9.0)
    assert lease.holds(10.0 + OWN_LENGTH - 0.01)
    assert not lease.holds(10.0 + OWN_LENGTH)


@dataclass
class Table:
    """The row of the database, with the rules of ACQUIRE and RENEW in ``leadership.py``."""

    holder: str = ""
    epoch: int = 0
    renewal: int = 0

    def acquire(self, seen: tuple[int, int], holder: str) -> int:
        if seen != (self.epoch, self.renewal):
            return 0
        self.holder, self.epoch, self.renewal = holder, self.epoch + 1, self.renewal + 1
        return self.epoch

    def renew(self, epoch: int) -> int:
        if self.epoch != epoch:
            return 0
        self.renewal += 1
        return epoch


@dataclass
class Head:
    """A head whose clock runs at its own speed. It asks, and the answer comes later, or never."""

    name: str
    speed: float
    began: float = 0.0
    epoch: int = 0
    lease: Lease = field(default_factory=Lease)
    renewals: Renewals = field(default_factory=Renewals)
    due: float = 0.0
    answer: tuple[float, float, int] | None = None
    """When an answer comes, when its question was sent, and the epoch that it grants."""
    frozen_until: float = 0.0

    def clock(self, now: float) -> float:
        return now * self.speed

    def leads(self, now: float) -> bool:
        return self.epoch > 0 and self.lease.holds(self.clock(now))

    def restart(self, now: float) -> None:
        self.epoch, self.lease, self.renewals, self.answer = 0, Lease(), Renewals(), None
        self.began, self.due = now, now + 0.3

    def step(self, now: float, table: Table, rng: random.Random) -> None:
        if now < self.frozen_until:
            return
        if self.epoch and not self.leads(now):
            self.restart(now)  # as check() does
        if self.answer is not None and now >= self.answer[0]:
            _, asked_at, epoch = self.answer
            self.answer = None
            if epoch:
                self.epoch = epoch
                self.lease.granted(asked_at)
            elif self.epoch:
                self.restart(now)  # another head leads
        if self.answer is None and now >= self.due:
            self.due = now + (RENEWAL if self.epoch else LOOK)
            seen, own = (table.epoch, table.renewal), table.holder == self.name
            left = self.renewals.left(self.clock(now), seen)
            if not self.epoch and table.epoch and not may_take(left, own=own, waited=now - self.began):
                return
            if rng.random() < 0.05:
                return  # the question is lost
            granted = table.renew(self.epoch) if self.epoch else table.acquire(seen, self.name)
            delay = rng.choice((0.0, 0.01, 0.1, rng.uniform(0.0, 3.0)))
            if rng.random() < 0.05:
                self.restart(now)  # the answer is lost with the process
                return
            self.answer = (now + delay, self.clock(now), granted)


@pytest.mark.proof
@pytest.mark.parametrize("seed", SEEDS)
def test_two_heads_never_lead_at_the_same_time_and_each_leadership_has_a_higher_epoch(seed: int) -> None:
    rng = random.Random(seed)
    table = Table()
    heads = [Head(name, rng.uniform(0.98, 1.02)) for name in "abc"]
    highest, leading, led = 0, "", 0
    for tick in range(6_000):
        now = tick * 0.01
        for head in heads:
            if rng.random() < 0.002:
                head.frozen_until = now + rng.uniform(0.0, 6.0)
            if rng.random() < 0.0005:
                head.restart(now)
            head.step(now, table, rng)
        leaders = [head for head in heads if head.leads(now)]
        assert len(leaders) < 2, f"{leaders} lead at {now}"
        for head in leaders:
            led += 1
            if head.name != leading:
                assert head.epoch > highest
            leading, highest = head.name, max(highest, head.epoch)
    assert led > 1_000
