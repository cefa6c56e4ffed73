"""Hosts lose their power in the middle of a job; after ``seamark up`` it ends with the result of an undisturbed run.

The tests print what happened at each cut. The jobs are of several kinds, and the hosts, moments and pauses are drawn
from ``SEAMARK_SEED``.
"""

from __future__ import annotations

import json
import random
import re
import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import pairwise
from typing import Any

import pytest

from harness.network import Network, NoNamespaces
from seamark._shards.result_files import records
from support.checkout import PROGRAMS, ROOT
from support.machines import Machine, Machines, can_have_machines, wait
from support.proofs import SEED, size
from support.standalone import TORCH

pytestmark = pytest.mark.chaos

CUTS = size(1, 20)
REBOOTS = 10
COST_ERROR = 3.0
"""Seconds by which the report may be wrong about a pause: agents look at the steps once a second, and may be late."""
EXAMPLES = ROOT / "examples"
RECOVERY = 60.0
"""Seconds from the boot until the job goes on, beside the time that all of it takes."""
WRAPPED = (str(EXAMPLES / "train_bytes.py"), "--steps", "30", "--checkpoint-every", "5")
SHARDS = (str(EXAMPLES / "infer_shards.py"), "--limit", "200", "--pause", "0.02")
KINDS: dict[str, tuple[str, ...]] = {
    # What the first power cut hits, the only one of the short form.
    "small": (*TORCH, str(PROGRAMS / "train_plain.py"), "100", "wrapped"),
    "replace": WRAPPED,
    "any-failed": (*TORCH, "--restart-policy", "any-failed", str(PROGRAMS / "train_plain.py"), "100"),
    "min-healthy": ("--restart-policy", "min-healthy", *WRAPPED),
    "shards": ("--preload", "none", "--independent", *SHARDS),
}


class Job:
    """A job on both hosts, of one of the kinds."""

    def __init__(self, machines: Machines, name: str, kind: str) -> None:
        self.machines = machines
        self.name = name
        self.kind = kind
        self.checkpoints = machines.home / f"{name}-checkpoints"
        self._out = machines.home / f"{name}-out"
        command = [*KINDS[kind], *(["--out", str(self._out)] if kind == "shards" else [])]
        self._logs = machines.submit(name, "--nnodes", "2", "--checkpoint-dir", str(self.checkpoints), *command)

    def come_to(self, sixth: int) -> None:
        """Waits until so many sixths of its checkpoints or shards are there, about."""

        def there() -> bool:
            if self.kind == "shards":
                return self._out.is_dir() and len({one.lease_id for one, _ in records(self._out)}) >= 4 * sixth
            saved = [int(path.stem.rpartition("_")[2]) for path in self.checkpoints.glob("*.done")]
            return max(saved, default=0) >= 5 * sixth

        wait(f"{self.name} at {sixth} of 6", there)

    def finish(self, patience: float) -> str:
        """Waits for the end, and returns the result: the parameters' hash, or what became of the files."""
        machines, name = self.machines, self.name
        ended = ("SUCCEEDED", "FAILED", "ABORTED", "CANCELLED")
        try:
            wait(f"the end of {name}", lambda: machines.job(name).get("state") in ended, patience)
        except TimeoutError as error:
            raise AssertionError(f"{error}\n{self.story()}") from None
        assert machines.job(name)["state"] == "SUCCEEDED", self.story()
        if self.kind == "shards":
            return (self._out / "all.json").read_text()
        text = "".join(path.read_text() for path in sorted(self._logs.glob("rank_0*")))
        return re.findall(r"final parameters sha256 (\w+)", text)[-1]

    def events(self) -> str:
        """What happened to it."""
        return self.machines.head.seamark("events", self.name).stdout

    def story(self) -> str:
        """All that is known of it."""
        return self.machines.head.seamark("status").stdout + self.events()


@contextmanager
def suite(tmp_path_factory: pytest.TempPathFactory, hosts: int) -> Iterator[Machines]:
    if why := can_have_machines():
        pytest.skip(why)
    try:
        network = Network(hosts)
    except (NoNamespaces, OSError) as error:
        pytest.skip(f"needs network namespaces and TUN devices: {error}")
    machines = Machines(tmp_path_factory.mktemp("p"), network)
    with network, machines.powered():
        yield machines


@pytest.mark.timeout(180 + 180 * CUTS)
@pytest.mark.proof
def test_a_job_outlives_power_cuts(tmp_path_factory: pytest.TempPathFactory) -> None:
    chance = random.Random(SEED)
    undisturbed: dict[str, tuple[str, float]] = {}
    with suite(tmp_path_factory, 2) as machines:
        for number in range(CUTS):
            kind = "small" if number == 0 else chance.choice(list(KINDS))
            if kind not in undisturbed:
                begun = time.monotonic()
                result = Job(machines, f"calm-{kind}", kind).finish(120.0)
                undisturbed[kind] = result, time.monotonic() - begun
            result, lasts = undisturbed[kind]
            job = Job(machines, f"job{number}", kind)
            if number == 0:
                wait("a checkpoint", lambda job=job: any(job.checkpoints.glob("*.done")))
                booted = cut(job, [machines.head], 0.0)
            else:
                if chance.random() < 0.3:
                    time.sleep(chance.uniform(0.0, lasts / 2))  # while it starts
                else:
                    job.come_to(chance.randint(1, 5))
                    time.sleep(chance.uniform(0.0, 0.3))
                booted = cut(job, victims(machines, chance), chance.choice([0.0, 1.0, 15.0]))
                if chance.random() < 0.3:
                    time.sleep(chance.uniform(0.0, 15.0))
                    booted = cut(job, victims(machines, chance), 1.0)
            assert job.finish(RECOVERY + 2 * lasts) == result
            status = machines.job(job.name)
            took = time.monotonic() - booted
            print(job.events())
            print(f"{job.name}: {status['result']}, {took:.1f} s after the boot; undisturbed it takes {lasts:.1f} s")


def victims(machines: Machines, chance: random.Random) -> list[Machine]:
    """The head, the other host, or both."""
    return chance.choice([machines.all, machines.all[:1], machines.all[1:]])


def cut(job: Job, machines: list[Machine], off: float) -> float:
    """Cuts the power of these hosts for so many seconds; returns when they were booted."""
    before = job.machines.job(job.name)
    job.machines.cut_power(machines)
    time.sleep(off)
    job.machines.boot(machines)
    hosts = " and ".join(one.name for one in machines)
    state, step = before.get("state", "unknown").lower(), before.get("step", 0)
    print(f"{job.name} ({job.kind}): no power on {hosts} for {off:g} s; it was {state} at step {step}", flush=True)
    return time.monotonic()


class LiveJob:
    """A job with live state on two of three hosts. Each step adds the number of its ranks to a total."""

    def __init__(self, machines: Machines) -> None:
        self.machines = machines
        self.out = machines.home / "out"
        machines.submit("live", "--nnodes", "2", *TORCH, str(PROGRAMS / "work_on.py"), str(self.out), "live")
        self.goes_on()

    def notes(self, rank: int, event: str = "step") -> list[dict[str, Any]]:
        """What the processes of a rank have written down."""
        path = self.out / f"rank_{rank}.jsonl"
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        return [note for note in map(json.loads, lines) if note["event"] == event]

    def hosts(self) -> list[str]:
        """By rank: where it made its last step."""
        return [self.notes(rank)[-1]["node"] for rank in range(2)]

    def goes_on(self) -> None:
        """Waits until both ranks have made more steps, and the coordinator has counted them."""
        before = max((note["step"] for rank in range(2) for note in self.notes(rank)), default=0)
        try:
            wait("more steps", lambda: all(any(n["step"] > before + 2 for n in self.notes(rank)) for rank in range(2)))
            wait("steps in the status", lambda: self.machines.job("live").get("step", 0) > before + 2)
        except TimeoutError as error:
            story = (self.machines.head.seamark(*command).stdout for command in (["status"], ["events", "live"]))
            raise AssertionError("\n".join([str(error), *story])) from None

    def leave(self, host: str) -> None:
        """Moves the rank of this host to the free one. If the TCPStore was there too, the other rank's host gets it."""
        self.machines.head.seamark("drain", host).check_returncode()
        wait(f"the job to leave {host}", lambda: host not in self.hosts())
        self.machines.head.seamark("undrain", host).check_returncode()
        self.goes_on()

    def faults(self) -> list[dict[str, Any]]:
        """The faults in ``seamark report``, the oldest first."""
        found = json.loads(self.machines.head.seamark("report", "--json").stdout)["faults"]
        return sorted(found, key=lambda fault: fault["at"])


@pytest.mark.long
@pytest.mark.timeout(180 + 180 * REBOOTS)
def test_reboots_of_the_head_lose_no_step_and_are_one_fault_each(tmp_path_factory: pytest.TempPathFactory) -> None:
    chance = random.Random(SEED)
    with suite(tmp_path_factory, 3) as machines:
        job, head = LiveJob(machines), machines.head
        for number in range(REBOOTS):
            # The head has a rank at each reboot, and the TCPStore at least at every other one.
            if head.name not in job.hosts():
                job.leave(chance.choice(job.hosts()))
            survivor = 1 - job.hosts().index(head.name)
            if number and number % 2 == 0:
                job.leave(job.hosts()[survivor])
            time.sleep(chance.uniform(1.0, 2.0))
            processes, before = len(job.notes(survivor, "started")), len(job.notes(survivor))
            machines.cut_power([head])
            time.sleep(chance.choice([1.0, 3.0, 15.0]))
            machines.boot([head])
            job.goes_on()
            wait("all nodes", lambda: len(machines.nodes()) == len(machines.all))

            assert len(job.notes(survivor, "started")) == processes, "the healthy rank keeps its process"
            steps = job.notes(survivor)[before - 1 :]
            assert all(first["step"] < second["step"] for first, second in pairwise(steps)), "a step was repeated"
            pause = max(second["at"] - first["at"] for first, second in pairwise(steps))
            faults = job.faults()
            assert [(fault["cause"], fault["host"]) for fault in faults] == [("host lost", head.name)] * (number + 1)
            cost, repeated = faults[-1]["rank_seconds"], faults[-1]["steps"]
            print(f"reboot {number + 1}: a pause of {pause:.1f} s, {cost:.1f} rank-seconds, now on {job.hosts()}")
            assert repeated == 0
            assert cost / 2 == pytest.approx(pause, abs=COST_ERROR)
        (job.out / "finish").touch()
        wait("the end of the job", lambda: machines.job("live").get("state") == "SUCCEEDED")
        assert all(note["total"] == 2 * note["step"] for rank in range(2) for note in job.notes(rank))
        print(head.seamark("report").stdout)
