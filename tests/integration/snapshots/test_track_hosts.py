"""seamark.track on several hosts: plain FSDP2 survives the loss of a host, although no other rank has its state."""

from __future__ import annotations

import itertools
import json
import random
import re
import shutil
import time
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from support.checkout import PROGRAMS
from support.host_memories import whole_steps
from support.mortal_hosts import MortalHosts
from support.proofs import SEED, size
from support.standalone import Run, standalone, torchrun, wait_for
from support.suite import suite
from support.torch_versions import needs_fsdp2_on_cpus
from support.unreplicated_jobs import PATIENCE, PRELOAD, SCRIPT, Start, next_start

LOSSES = size(2, 10)
PAUSE = 0.2
"""Seconds in each step, so that the ranks cost little while the test prepares the next fault."""

pytestmark = [pytest.mark.suite, needs_fsdp2_on_cpus, pytest.mark.proof, pytest.mark.timeout(600 + 120 * LOSSES)]


class Hosts(MortalHosts):
    def run(self, home: Path, nodes: str, *arguments: str) -> closing[Run]:
        options = (*PRELOAD, "--nnodes", nodes, "--nproc-per-node", "1")
        arguments = (str(home / "out"), "--directory", str(home / "ckpt"), "--pause", str(PAUSE), *arguments)
        return closing(self.head.run(home, *options, name=home.name, script=SCRIPT, arguments=arguments))


@pytest.fixture(scope="module")
def hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosts]:
    # The port of a killed agent refuses connections, so its host counts as alive for the time of the grace.
    env = {"SEAMARK_SUITE_ROLES": "lighthouse,coordinator", "SEAMARK_LIGHTHOUSE_AGENT_GRACE": "4"}
    with suite(tmp_path_factory.mktemp("h"), agents=1, slots=1, env=env) as head, closing(Hosts(head)) as made:
        yield made


def wait_protected(start: Start, rank: int) -> int:
    """Waits for checkpoints, and for a new step that survives the loss of this rank's host. Returns that step."""
    others = [pid for pid in start.pids if pid != start.pids[rank]]
    start.wait_steps(2)
    wait_for("checkpoints", lambda: len(list(start.run.home.glob("ckpt/*/*.done"))) >= 2 * len(start.pids), PATIENCE)
    # Otherwise the loss of the host during a transfer would leave no copy.
    wait_for("a new copy beside the last one", lambda: len(whole_steps(*others)) > 1, PATIENCE)
    return wait_for("the copies", lambda: [s for s in whole_steps(*others) if s > start.first_step], PATIENCE)[0]


@dataclass
class Restart:
    """A start of all ranks, and the one before it.

    Attributes:
        protected: a step that the surviving hosts had before the fault.
        why: what ``seamark why`` has said afterwards.
    """

    before: Start
    after: Start
    protected: int = 0
    why: str = ""

    @property
    def incident(self) -> str:
        return self.why.rpartition("\n#")[2]

    @property
    def repeated(self) -> int:
        return self.before.finished() - self.after.first_step


@dataclass
class History:
    """What has happened to one training with ``--nnodes 2:3``.

    Attributes:
        losses: the rank whose host was destroyed while there was a spare, and the restart.
        others: by the kind of fault.
    """

    home: Path
    losses: list[tuple[int, Restart]] = field(default_factory=list)
    others: dict[str, Restart] = field(default_factory=dict)


@pytest.fixture(scope="module")
def history(hosts: Hosts, tmp_path_factory: pytest.TempPathFactory) -> History:
    """One training meets all faults, because each further job would import torch on three hosts."""
    found, chance = History(tmp_path_factory.mktemp("fsdp")), random.Random(SEED)

    def restarted(before: Start, protected: int = 0) -> Restart:
        after = next_start(before.run, before)
        after.wait_steps(2)
        return Restart(before, after, protected, hosts.head.command("why", before.run.name, COLUMNS="400"))

    def lose_host(start: Start, rank: int) -> Restart:
        protected = wait_protected(start, rank)
        time.sleep(chance.uniform(0, 2 * PAUSE))
        hosts.destroy(start.pids[rank])
        return restarted(start, protected)

    hosts.keep(*"abcd")
    with hosts.run(found.home, "2:3") as run:
        start = next_start(run)
        for rank in itertools.islice(itertools.cycle((0, 1, 2)), LOSSES):
            found.losses.append((rank, restart := lose_host(start, rank)))
            hosts.boot(*"abcd")
            start = restart.after
        with hosts.head.drained(hosts.of(start.pids[1])):
            found.others["drain"] = restart = restarted(start)
        hosts.boot(*"ef")
        hosts.destroy(*restart.after.pids)
        shutil.copytree(found.home / "ckpt", found.home / "left")
        found.others["all lost"] = restart = restarted(restart.after)
        found.others["no spare"] = restart = lose_host(restart.after, 2)
        hosts.head.command("cancel", run.name)
        assert run.finish(PATIENCE) == 130, run.text()
        assert "the state of 3 ranks is resharded across 2 now" in run.text()
        assert "not checked, because the world size has changed" in run.text()
        assert "the resumed run differs" not in run.text()
    (run.out / "steps").write_text(str(restart.after.finished() + 1))
    with hosts.run(found.home, "2:3") as again:
        found.others["cancel"] = Restart(restart.after, next_start(again, restart.after))
        assert again.finish(PATIENCE) == 0, again.text()
    return found


def test_a_lost_host_is_replaced_from_the_memory_of_the_others(history: History) -> None:
    for rank, restart in history.losses:
        print(f"host of rank {rank} lost after {restart.before.finished()} steps: {restart.repeated} repeated")
        assert (len(restart.after.pids), restart.after.opened) == (3, [])
        assert restart.after.first_step >= restart.protected
        assert re.match(rf"\d+ [-\d]+ [:\d]+ rank {rank} on . lost: node . is gone", restart.incident), restart.why
        assert re.search(r"state: .*from the memory of another host.* repeated", restart.incident), restart.why


def test_with_all_hosts_lost_it_continues_from_the_disk(history: History) -> None:
    restart = history.others["all lost"]
    print(f"all hosts lost after {restart.before.finished()} steps: {restart.repeated} repeated")
    assert len(restart.after.pids) == 3
    assert restart.after.first_step > 0
    assert restart.after.opened
    assert re.search(r"state: step \d+ from the disk", restart.incident), restart.why


def test_a_drain_repeats_no_step_and_reads_no_checkpoint(history: History) -> None:
    restart = history.others["drain"]
    assert (len(restart.after.pids), restart.repeated, restart.after.opened) == (3, 0, [])
    assert "no finished step repeated" in restart.incident, restart.why


def test_each_step_on_three_hosts_has_the_bits_of_the_plain_script(history: History, tmp_path: Path) -> None:
    last = history.others["all lost"].after
    (tmp_path / "steps").write_text(str(last.finished()))
    torchrun(SCRIPT, str(tmp_path), "--plain", ranks=3, timeout=PATIENCE)
    lines = (tmp_path / "rank_0.jsonl").read_text().splitlines()
    plain = {(report["steps"], report["state"]) for report in map(json.loads, lines)}
    starts = [restart.before for _, restart in history.losses]
    starts += [history.others[fault].before for fault in ("drain", "all lost", "no spare")]
    pids = {pid for start in starts for pid in start.pids}
    for rank in range(3):
        reports = (report for report in last.run.reports(rank) if report["pid"] in pids)
        assert {(report["steps"], report["state"]) for report in reports if report["steps"] <= last.finished()} == plain


def test_without_a_spare_two_hosts_continue_from_their_memory(history: History) -> None:
    restart = history.others["no spare"]
    print(f"host lost without a spare after {restart.before.finished()} steps: {restart.repeated} repeated")
    assert (len(restart.after.pids), restart.after.opened) == (2, [])
    assert restart.after.first_step >= restart.protected
    assert restart.after.has_state_of(restart.before.run)


def test_a_cancellation_and_the_same_command_repeat_no_step(history: History) -> None:
    restart = history.others["cancel"]
    assert restart.repeated == 0
    assert restart.after.has_state_of(restart.before.run)


@pytest.mark.long
def test_what_the_lost_hosts_have_saved_is_divided_among_fewer_ranks(history: History, tmp_path: Path) -> None:
    on_three = history.others["all lost"].after
    arguments = (str(tmp_path / "out"), "--directory", str(history.home / "left"))
    (tmp_path / "out").mkdir()
    (tmp_path / "out/steps").write_text(str(on_three.first_step + 1))
    with standalone(tmp_path, *PRELOAD, "--nproc-per-node", "2", script=SCRIPT, arguments=arguments) as run:
        start = next_start(run)
        assert run.finish(PATIENCE) == 0, run.text()
    assert start.first_step == on_three.first_step
    assert start.has_state_of(on_three.run)


@pytest.mark.long
def test_a_pipeline_on_fewer_ranks_is_refused_with_the_name_of_the_object(hosts: Hosts, tmp_path: Path) -> None:
    def is_refused(run: Run) -> None:
        assert run.finish(PATIENCE) == 3, run.text()
        assert "state of 2 ranks can't be resharded for the current 1, because each had its own model" in run.text()
        assert "to resume" not in run.text()

    hosts.keep(*"ef")
    with hosts.run(tmp_path / "pipeline", "1:2", "--pipeline") as run:
        start = next_start(run)
        wait_protected(start, 0)
        hosts.destroy(start.pids[0])
        is_refused(run)
    with hosts.run(tmp_path / "pipeline", "1:2", "--pipeline") as from_disk:
        is_refused(from_disk)


@pytest.mark.long
def test_the_steps_of_a_lost_host_are_checked_against_the_copy_of_its_trace(hosts: Hosts, tmp_path: Path) -> None:
    hosts.keep(*"abc")
    options = ("--nnodes", "2", "--nproc-per-node", "1", "--accept-difference")
    script = PROGRAMS / "hidden_on_one_rank.py"
    with closing(hosts.head.run(tmp_path, *options, name="traced", script=script, arguments=(str(tmp_path),))) as run:
        wait_for("the steps", lambda: run.check_alive() or (tmp_path / "pid").exists(), PATIENCE)
        hosts.destroy(int((tmp_path / "pid").read_text()))
        assert run.finish(PATIENCE) == 0, run.text()
        assert re.search(r"warning: the resumed run differs from step \d+ on, on rank 1: loss", run.text()), run.text()
