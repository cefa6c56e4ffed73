"""From the kill of a rank to the next new step of all ranks: live state beside its peers."""

from __future__ import annotations

import dataclasses
import math
import os
import random
import signal
import statistics
import sys
import time
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from pathlib import Path

import click
from rich import box
from rich.console import Group
from rich.table import Table
from rich.text import Text

from harness import command as options
from harness.peers import Peer
from harness.ports import free_port
from harness.processes import SystemFailed
from harness.replica_groups import POLL, START_DEADLINE, STOP_DEADLINE, Fleet, Line, Reports, running, seamark_sources
from harness.restart_table import shown
from harness.summary import Summary, duration
from harness.systems import MAX_RESTARTS, RANKS, TRAINING

SETTLE_STEPS, SETTLE_SECONDS = (20, 39), 1.0  # before each kill: one checkpoint, and some steps after it
LARGE = 100  # million parameters: a step takes seconds, so a fifth of the kills has to do
HEADINGS = ("system", "million\nparameters", "n", "step", "others", "recovery", "max", "fault\nitself", "repeated")
NOTES = f"""\
{RANKS} ranks over Gloo on one machine; an MLP with AdamW; one rank is killed with SIGKILL. Medians.
step: without faults. recovery: until all ranks have finished a step that none had finished before the kill.
others: the same for the ranks that live. fault itself: recovery less one step. torchft: {RANKS} replica groups of
one rank; their Gloo timeout is 5 s; the benchmark starts the new process at once, which imports torch."""
EXAMPLES = """\b
Examples:
  python benchmarks/live.py --quick                      1 million parameters, 2 kills: does it run here?
  python benchmarks/live.py --json live.json             1 and 10 million, with a result file
  python benchmarks/live.py --systems live --kills 100   without the slow rows
  python benchmarks/live.py --millions 100 --kills 15 --deadline 300
"""


class Steps(Reports):
    """The lines of each rank."""

    def __init__(self, directory: Path, ranks: int = RANKS) -> None:
        super().__init__(directory)
        self.by_rank: dict[int, list[Line]] = {rank: [] for rank in range(ranks)}

    def _add(self, line: Line) -> None:
        self.by_rank[line["rank"]].append(line)


class Ranks(Fleet):
    """A training under `seamark run` or torchft."""

    settle_steps = SETTLE_STEPS

    def __init__(self, directory: Path, system: str, millions: int, peer: Peer | None = None) -> None:
        super().__init__(directory)
        self.steps = Steps(self.reports_directory)
        width = round(math.sqrt(millions * 1e6 / 4))  # of four square layers
        self._system, self._training = system, [str(TRAINING / "train_live.py"), system, str(width)]
        self._peer = peer
        self._port = free_port()

    def start(self) -> None:
        """Starts all of it."""
        if self._peer is None:
            command = [sys.executable, "-m", "seamarkd.cli", "run", "--standalone", "--nproc-per-node", str(RANKS)]
            self.run("seamark", [*command, "--max-restarts", str(MAX_RESTARTS), *self._training], seamark_sources())
        else:
            command = [self._peer.script("torchft_lighthouse"), "--min_replicas", "2"]
            self.run("lighthouse", [*command, "--bind", f"127.0.0.1:{self._port}"], {})
            self.wait_served(self._port)
            for rank in range(RANKS):
                self.revive(rank, 0.0)

    def revive(self, replica: int, killed_at: float) -> float:
        """Starts a rank of torchft; the other systems do it by themselves."""
        if self._peer is not None:
            command = [str(self._peer.python), "-W", "ignore", *self._training, str(replica)]
            self.run(f"rank{replica}", command, {"TORCHFT_LIGHTHOUSE": f"http://127.0.0.1:{self._port}"})
        return killed_at

    def wait_until(self, condition: Callable[[], bool], deadline: float) -> None:
        """Raises SystemFailed after the deadline."""
        until = time.monotonic() + deadline
        while not condition():
            self.check_alive()
            if time.monotonic() > until:
                raise SystemFailed(f"not within {deadline:g} s: {self.last_words()}")
            time.sleep(POLL)
            self.steps.read()

    def stop(self) -> None:
        """Ends it in order, so that Seamark removes its files in memory."""
        self.end_programs(STOP_DEADLINE)
        super().stop()


@dataclass
class Sample:
    """One kill; seconds. What missed the deadline is infinite."""

    victim: int
    step: float
    recovery: float = math.inf
    others: float = math.inf
    repeated: int = 0


@dataclass
class Row:
    """One system with one size of the model."""

    system: str
    version: str
    millions: int
    error: str
    samples: list[Sample] = field(default_factory=list)

    def figures(self, deadline: float) -> list[str]:
        """Its cells in the table."""
        _, step, recovery, others, repeated = map(Summary.of, zip(*map(dataclasses.astuple, self.samples), strict=True))
        times = (step.p50, others.p50, recovery.p50, recovery.maximum, recovery.p50 - step.p50)
        return [*(shown(seconds, deadline) for seconds in times), f"{repeated.p50:g}"]


def measure(row: Row, fleet: Ranks, kills: int, seed: int, deadline: float) -> None:
    """Fills the row. What goes wrong with the system becomes its error."""
    rng = random.Random(f"{seed} {row.system} {row.millions}")
    try:
        with running(fleet):
            for _ in range(kills):
                step = settle(fleet, rng.randint(*fleet.settle_steps), START_DEADLINE + 10 * deadline)
                time.sleep(rng.uniform(0.0, step))
                row.samples.append(Sample(rng.randrange(len(fleet.steps.by_rank)), step))
                kill(fleet, row.samples[-1], deadline)
    except SystemFailed as error:
        row.error = str(error)


def settle(fleet: Ranks, count: int, deadline: float) -> float:
    """Lets all ranks train for so many steps; the duration of one."""
    by_rank, until = fleet.steps.by_rank, time.monotonic() + SETTLE_SECONDS
    for lines in by_rank.values():
        lines.clear()
    fleet.wait_until(lambda: min(map(len, by_rank.values())) > count and time.monotonic() > until, deadline)
    first, last, steps = by_rank[0][0], by_rank[0][-1], len(by_rank[0]) - 1
    if last["step"] - first["step"] != steps:
        raise SystemFailed(f"a restart without a kill: {fleet.last_words()}")
    return float(last["at"] - first["at"]) / steps


def kill(fleet: Ranks, sample: Sample, deadline: float) -> None:
    """Kills the victim, and waits until all ranks have finished a new step."""
    by_rank = fleet.steps.by_rank
    pid, at = by_rank[sample.victim][-1]["pid"], time.monotonic()
    os.kill(pid, signal.SIGKILL)
    fleet.revive(sample.victim, at)

    def recovered() -> bool:
        last = {rank: max(line["step"] for line in lines if line["at"] <= at) for rank, lines in by_rank.items()}
        after = {rank: [x for x in lines if x["at"] > at and x["pid"] != pid] for rank, lines in by_rank.items()}
        times = {rank: {line["step"]: line["at"] - at for line in lines} for rank, lines in after.items()}

        def first_new_step(ranks: Collection[int]) -> float:
            common = set.intersection(*(set(times[rank]) for rank in ranks))
            new = [step for step in common if step > max(last.values())]
            return max(times[rank][min(new)] for rank in ranks) if new else math.inf

        sample.recovery, sample.others = first_new_step(by_rank), first_new_step(by_rank.keys() - {sample.victim})
        sample.repeated = max(sum(line["step"] <= last[rank] for line in lines) for rank, lines in after.items())
        return sample.recovery < math.inf

    fleet.wait_until(recovered, deadline)


def commit_cost(fleet: Ranks, turns: int) -> dict[str, float]:
    """Processor time per step with `live.commit` and with plain optimizer calls, medians without the first turn."""
    with running(fleet):
        by_rank = fleet.steps.by_rank.values()
        fleet.wait_until(lambda: min(map(len, by_rank)) > turns, START_DEADLINE + 60.0 * turns)
    return {kind: statistics.median(x[kind] for lines in by_rank for x in lines[1:]) for kind in ("commit", "plain")}


@click.command(epilog=EXAMPLES)
@options.names_option("--systems", "chosen", ("live", "checkpoints", "torchft"), "Systems to run")
@click.option("--millions", type=click.IntRange(1), multiple=True, help="Of parameters; repeatable. Default: 1 and 10.")
@click.option("--kills", type=click.IntRange(1), default=10, show_default=True, help="Kills in each row.")
@click.option("--quick", is_flag=True, help="2 kills in each row, 1 million parameters.")
@click.option("--seed", default=0, show_default=True, help="Decides on victims and on the pauses between kills.")
@options.deadline_option
@options.peer_env_option("torchft")
@options.json_option
@options.work_dir_option
def main(
    chosen: tuple[str, ...],
    millions: tuple[int, ...],
    kills: int,
    quick: bool,
    seed: int,
    deadline: float,
    peer_env: Path,
    json_path: Path | None,
    work_dir: Path | None,
) -> None:
    """Time from the kill of a rank until all ranks have finished a new step, and what protection costs."""
    kills, millions = (2, (1,)) if quick else (kills, millions or (1, 10))
    run = options.BenchmarkRun("live", seed, json_path)
    rows, cost = list[Row](), dict[str, float]()
    with run.measuring(), options.work_directory(work_dir) as work:
        for size in millions:
            for system in chosen:
                peer, error = options.find_peer(peer_env, system, system) if system == "torchft" else (None, "")
                version = peer.version if peer else run.version
                rows.append(row := Row(system, version, size, error))
                count = kills if size < LARGE else max(1, kills // 5)
                if not error:
                    measure(row, Ranks(work / str(len(rows)), system, size, peer), count, seed, deadline)
                run.console.print(f"{system}, {size} million parameters: {len(row.samples)} of {count} kills")
        try:
            if "live" in chosen:
                cost = commit_cost(Ranks(work / "commit", "commit", 1), 3 if quick else 20)
        except SystemFailed as error:
            run.console.print(f"the cost without faults: {error}", markup=False)
    table = Table(*HEADINGS, box=box.SIMPLE_HEAD, padding=(0, 1, 0, 0))
    for row in rows:
        table.add_row(row.system, str(row.millions), str(len(row.samples)), *(row.samples and row.figures(deadline)))
    said = [f"{row.system}, {row.millions} million: {row.error}" for row in rows if row.error]
    if cost:
        times = " with live.commit, ".join(map(duration, cost.values()))
        said.append(f"processor time per step, 1 million parameters: {times} with plain optimizer calls")
    records = {"rows": [dataclasses.asdict(row) for row in rows], "commit_cost": cost}
    run.finish(Group(table, Text("\n".join(said) + "\n"), Text(NOTES, style="dim")), records)


if __name__ == "__main__":
    main()
