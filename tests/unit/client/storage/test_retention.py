"""Whatever fails when, the ranks have a step that all can restore, and never restore a mixture."""

from __future__ import annotations

import itertools
import random
from dataclasses import dataclass, field

import pytest

from seamark._storage.host_plan import FULL, MOST_SLOTS
from seamark._storage.memory.retention import Kept, Restorable, StoredSnapshot, Version, Vote, restorable
from seamark._storage.memory.sharing import receivers
from support.proofs import seeds

FIRST, OLD, NEW = (Version(step, "a", 2) for step in (3, 4, 5))


@pytest.mark.parametrize(
    ("before", "vote", "after"),
    [
        pytest.param(Kept(OLD), Vote(), Kept(NEW, sending=NEW), id="all have it"),
        pytest.param(Kept(OLD), Vote(missing=1), Kept(OLD), id="a rank lacks it"),
        pytest.param(Kept(OLD), Vote(unequal=-7), Kept(OLD), id="a shared tensor differs"),
        pytest.param(Kept(OLD, sending=OLD), Vote(), Kept(NEW, OLD, NEW), id="the copy has arrived"),
        pytest.param(Kept(OLD, sending=OLD), Vote(sending=1), Kept(NEW, None, OLD), id="the network is slow"),
        pytest.param(Kept(OLD, sending=OLD), Vote(not_sent=1), Kept(NEW, None, NEW), id="a copy has failed"),
        pytest.param(Kept(OLD, sending=OLD), Vote(resting=1), Kept(NEW, OLD), id="the network rests"),
        pytest.param(Kept(OLD), Vote(disk_is_due=1), Kept(NEW, None, NEW, NEW), id="the disk is due"),
        pytest.param(Kept(OLD), Vote(disk_is_due=1, accumulates=1), Kept(NEW, None, NEW), id="gradients wait"),
        pytest.param(Kept(OLD, writing=OLD), Vote(disk_is_due=1, writing=1), Kept(NEW, None, NEW, OLD), id="it hangs"),
        pytest.param(Kept(OLD, OLD), Vote(dropped=2), Kept(NEW, None, NEW), id="it is overwritten"),
        pytest.param(Kept(OLD, OLD), Vote(dropped=1, missing=1), Kept(), id="it is overwritten in vain"),
        pytest.param(
            Kept(OLD, writing=FIRST), Vote(dropped=1, missing=1), Kept(FIRST), id="an older one takes its place"
        ),
    ],
)
def test_what_is_kept_after_a_vote(before, vote, after) -> None:
    assert before.after(vote, NEW, mirrors=True) == after


def test_snapshots_of_two_attempts_make_no_whole_step() -> None:
    assert restorable([StoredSnapshot(NEW, 0, "a"), StoredSnapshot(NEW._replace(attempt="b"), 1, "a")]) == []


@dataclass
class Rank:
    """What a process knows. It may be a step ahead of the others, and learns the result of a vote late."""

    step: int
    kept: Kept
    stage: str = "computes"
    sends: Version | None = None
    writes: bool = False
    has_dropped: bool = False


@dataclass
class Job:
    """Ranks that follow the rules, one small move at a time. A snapshot's content is the history of its state."""

    chance: random.Random
    hosts: list[str]
    slots: dict[tuple[str, int], list] = field(default_factory=dict)
    attempts: itertools.count = field(default_factory=itertools.count)
    promised: int = 0
    """A rank has learned that all have this step."""
    promised_elsewhere: int = 0
    """The same for the copies on other hosts."""

    def __post_init__(self) -> None:
        self.receivers = receivers(self.hosts)
        self.skips = self.chance.choice([0.0, 0.0, 0.2])
        self.most = self.chance.choice([1, FULL, MOST_SLOTS])
        self.begin(None, ())

    def begin(self, version: Version | None, history: tuple) -> None:
        kept = Restorable.of(list(self.held())).kept_after_fault(version).within(self.most, mirrors=True)
        self.promised_elsewhere = min(self.promised_elsewhere, kept.mirrored.step if kept.mirrored else 0)
        for slots in self.slots.values():
            slots[:] = [slot for slot in slots if slot[0] in kept.versions()]
        self.attempt, self.history, self.votes = f"{self.chance.random()} {next(self.attempts)}", history, {}
        self.ranks = [Rank(len(history), kept) for _ in self.hosts]
        self.finished = self.first = len(history)

    def held(self) -> list[StoredSnapshot]:
        return [
            StoredSnapshot(version, rank, host) for (host, rank), slots in self.slots.items() for version, _ in slots
        ]

    def version(self, step: int) -> Version:
        return Version(step, self.attempt, len(self.hosts))

    def content(self, step: int) -> tuple:
        return self.history + (self.attempt,) * (step - len(self.history))

    def clear_a_slot(self, host: str, rank: int, kept: set[Version | None], most: int) -> None:
        slots = self.slots.setdefault((host, rank), [])
        slots[:] = [slot for slot in slots if slot[0] in kept]
        assert len(slots) < most

    def make_room(self, number: int) -> None:
        rank, host = self.ranks[number], self.hosts[number]
        kept = rank.kept.versions()
        rank.has_dropped = sum(slot[0] in kept for slot in self.slots.get((host, number), [])) >= self.most
        self.clear_a_slot(host, number, kept - {rank.kept.spare(self.most)} if rank.has_dropped else kept, self.most)

    def move(self, number: int) -> None:
        rank, host, chance = self.ranks[number], self.hosts[number], self.chance.random()
        if rank.sends and chance < 0.3:
            there = self.hosts[self.receivers[number]]
            self.slots[there, number].append((rank.sends, self.content(rank.sends.step)))
            rank.sends = None
        elif rank.writes and chance < 0.1:
            rank.writes = False
        elif rank.stage == "computes":
            rank.step, rank.stage = rank.step + 1, "waits"
            self.finished = min(other.step for other in self.ranks)
        elif rank.stage == "waits" and self.learn(number):
            rank.stage, rank.has_dropped = "copies", False
            if not rank.kept.is_full(self.most):
                self.make_room(number)
        elif rank.stage == "copies":
            if not (skips := chance < self.skips or rank.kept.is_full(self.most)):
                self.slots[host, number].append((self.version(rank.step), self.content(rank.step)))
            own = Vote(missing=skips, sending=bool(rank.sends), writing=rank.writes, disk_is_due=chance > 0.9)
            self.votes.setdefault(rank.step, []).append(own._replace(dropped=rank.has_dropped))
            rank.stage = "computes"

    def learn(self, number: int) -> bool:
        """Takes in the vote on the step before, if all ranks have voted."""
        rank = self.ranks[number]
        if rank.step - 1 == self.first:
            return True
        if len(votes := self.votes[rank.step - 1]) < len(self.ranks):
            return False
        version = self.version(rank.step - 1)
        rank.kept = rank.kept.after(Vote(*map(sum, zip(*votes, strict=True))), version, mirrors=bool(self.receivers))
        self.promised = max(self.promised, rank.kept.confirmed.step if rank.kept.confirmed else 0)
        self.promised_elsewhere = max(self.promised_elsewhere, rank.kept.mirrored.step if rank.kept.mirrored else 0)
        rank.writes |= rank.kept.writing == version
        if rank.kept.sending == version:
            self.clear_a_slot(self.hosts[self.receivers[number]], number, {rank.kept.mirrored}, FULL)
            rank.sends = version
        return True

    def check(self) -> None:
        held = self.held()
        if self.most == 1:
            return
        assert newest_step(held) >= (self.promised if self.most == MOST_SLOTS else self.promised > 0)
        if not self.skips and self.most == MOST_SLOTS:
            assert newest_step(held) >= self.finished - 1, "more than one finished step would be repeated"
        for lost in set(self.hosts):
            assert newest_step([found for found in held if found.host != lost]) >= self.promised_elsewhere

    def fault(self) -> None:
        """All processes end, perhaps with a host. The next ones may run elsewhere, and fail while they restore."""
        if self.chance.random() < 0.3:
            lost = self.chance.choice(self.hosts)
            self.slots = {key: slots for key, slots in self.slots.items() if key[0] != lost}
            self.promised, self.promised_elsewhere = self.promised_elsewhere, 0
        self.chance.shuffle(self.hosts)
        self.receivers = receivers(self.hosts)
        version = next(iter(restorable(self.held())), None)
        contents = {content for slots in self.slots.values() for found, content in slots if found == version}
        assert len(contents) == (version is not None), "the ranks would restore a mixture"
        self.begin(version, contents.pop() if contents else ())
        assert all(found.version.step <= self.first for found in self.held()), "a later step has stayed"


def newest_step(held: list[StoredSnapshot]) -> int:
    return next((version.step for version in restorable(held)), 0)


@pytest.mark.proof
@pytest.mark.timeout(900)
def test_with_any_faults_all_ranks_can_restore_one_step() -> None:
    furthest = mirrored = 0
    for seed in seeds(150, 5_000):
        chance = random.Random(seed)
        job = Job(chance, [chance.choice("abc"[: 1 + seed % 3]) for _ in range(chance.randint(1, 5))])
        for _ in range(400):
            if chance.random() < 0.015:
                job.fault()
            else:
                job.move(chance.randrange(len(job.ranks)))
            try:
                job.check()
            except AssertionError as error:
                raise AssertionError(f"SEAMARK_SEED={seed}: {error}") from error
        furthest, mirrored = max(furthest, job.promised), max(mirrored, job.promised_elsewhere)
    assert min(furthest, mirrored) > 10, "the jobs have hardly got anywhere"
