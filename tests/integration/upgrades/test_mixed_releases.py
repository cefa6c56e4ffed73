"""Daemons, launcher and library of release 0.1.0 work with those of today, and what it has stored goes on."""

from __future__ import annotations

import contextlib
import hashlib
import itertools
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

import seamark
from seamark._shards.result_files import records
from support.checkout import ROOT
from support.mixed_suites import DAEMONS, Mixed, install, mixed
from support.proofs import size
from support.standalone import Run, wait_for

pytestmark = [pytest.mark.suite, pytest.mark.proof]

ALL = size(False, True)
CHECKOUT = ROOT / "client"
PARTS = (*DAEMONS, "library")
COLLECT = """
import sys, time, seamark
for batch in seamark.batches("set", size=400, batch_size=1, shard_size=4, out=sys.argv[1]):
    batch.save(batch.indices)
    time.sleep(0.05)
"""
Parts = tuple[str, ...]
FEW: list[tuple[Parts, ...]] = [
    (("coordinator",), ("lighthouse",), ("coordinator",)),
    (("agent",),),
    (("library",),),
]
EACH: list[tuple[Parts, ...]] = [
    (parts,) for count in range(len(PARTS) + 1) for parts in itertools.combinations(PARTS, count)
]
ORDERS = list(itertools.permutations(DAEMONS))
KEYS = [False, True] if ALL else [False]


def named(value: object) -> str | None:
    """A parameter of a test."""
    if isinstance(value, bool):
        return "keys" if value else "clear"
    if isinstance(value, tuple):
        return "-".join(str(named(one)) for one in value) or "none"
    return str(value)


@pytest.fixture(scope="module")
def release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return install(tmp_path_factory.mktemp("release"))


class Training:
    """One on two ranks, one of which is killed from time to time."""

    def __init__(self, made: Mixed, home: Path, *, old: bool) -> None:
        self._made = made
        self._until = home / "until"
        self._kills = 0
        self.run = made.train(home, "--pause", "0.03", "--steps", "100000", "--until", str(self._until), old=old)
        self._train()

    def _train(self) -> None:
        for rank in range(2):
            self.run.wait_step(rank, 5, self._kills)

    def kill(self) -> None:
        """Kills a rank; returns once both train again."""
        self.run.kill(self._kills % 2)
        self._kills += 1
        self._train()

    def finish(self, library: Path) -> None:
        """Lets it end, and looks whether all went well, with the library that is there."""
        last = max(self.run.reports(rank)[-1]["step"] for rank in range(2)) + 50
        written = self._until.with_suffix(".new")
        written.write_text(str(last))
        written.rename(self._until)
        assert self.run.finish() == 0, self.run.text() + self.run.logs() + self._made.logs()
        done = [report for rank in range(2) for report in self.run.reports(rank) if report["event"] == "done"]
        expected = hashlib.sha256((library / "seamark/__init__.py").read_bytes()).hexdigest()
        assert [report["library"] for report in done] == [expected, expected]
        assert len({report["sha256"] for report in done}) == 1
        assert f"{self._kills} restart" in self.run.text()
        assert self._made.unread() == ""


@contextlib.contextmanager
def training(made: Mixed, home: Path, *, old: bool) -> Iterator[Training]:
    found = Training(made, home, old=old)
    with contextlib.closing(found.run):
        yield found


@pytest.mark.parametrize("keys", KEYS, ids=named)
@pytest.mark.parametrize("mixes", EACH + FEW[:1] if ALL else FEW, ids=named)
def test_a_rank_is_killed_while_parts_are_of_the_first_release(
    mixes: tuple[Parts, ...], keys: bool, release: Path, tmp_path: Path
) -> None:
    old = "library" in mixes[0]
    with mixed(tmp_path / "s", release, mixes[0], keys=keys) as made, training(made, tmp_path / "r", old=old) as ranks:
        for phase, mix in enumerate(mixes):
            made.become(mix)
            status = made.status()
            for role in ("lighthouse", "coordinator"):
                assert status[role]["software"].startswith("seamark 0.1.0") is (role in mix)
            shown = made.command("status")
            assert ("0.1.0 or older" in shown) is any(role in mix for role in DAEMONS), shown
            if old:
                assert "job" in made.command("status", **made.of_release())
            ranks.kill()
            if phase == 0 and "coordinator" in mix and not old:
                wait_for("news of this coordinator", lambda: "restarted; lost" in ranks.run.text())
                ranks.run.process.send_signal(signal.SIGUSR1)
                wait_for("a sentence", lambda: "SIGUSR1 was given to no rank: the coord" in ranks.run.text(), 20.0)
        ranks.finish(release if old else CHECKOUT)


def test_results_are_whole_while_daemons_are_replaced_by_those_of_the_first_release(
    release: Path, tmp_path: Path
) -> None:
    script, out = tmp_path / "collect.py", tmp_path / "out"
    script.write_text(COLLECT)
    with mixed(tmp_path / "s", release, ("coordinator", "agent")) as made:
        given = {"env": made.env, "script": script, "arguments": (str(out),)}
        run = Run(tmp_path / "r", "--independent", "--nproc-per-node", "2", **given)
        with contextlib.closing(run):
            for count, mix in enumerate([("agent",), (), ("coordinator",), ()], 1):
                wait_for("results", lambda count=count: out.is_dir() and len(list(records(out))) > 40 * count)
                made.become(mix)
            assert run.finish() == 0, run.text() + run.logs() + made.logs()
    assert dict(seamark.results(out)) == {number: number for number in range(400)}


@pytest.mark.parametrize("keys", KEYS, ids=named)
@pytest.mark.parametrize("order", ORDERS if ALL else ORDERS[1:2], ids=named)
def test_daemons_are_upgraded_one_by_one_while_a_job_runs(
    order: Parts, keys: bool, release: Path, tmp_path: Path
) -> None:
    with mixed(tmp_path / "s", release, DAEMONS, keys=keys) as made, training(made, tmp_path / "r", old=True) as ranks:
        for count in range(1, len(order) + 1):
            made.become([role for role in DAEMONS if role not in order[:count]])
            ranks.kill()
        ranks.finish(release)
