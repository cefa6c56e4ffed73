"""Hosts lose their power in the middle of a job; after ``seamark up`` it ends with the result of an undisturbed run.

The test prints what happened at each cut. Its jobs are of several kinds, and its hosts, moments and pauses are drawn
from ``SEAMARK_SEED``.
"""

from __future__ import annotations

import random
import re
import time

import pytest

from harness.network import Network, NoNamespaces
from seamark.sharded.result_files import records
from support.checkout import PROGRAMS, ROOT
from support.machines import Machine, Machines, can_have_machines, wait
from support.proofs import SEED, size
from support.standalone import TORCH

pytestmark = pytest.mark.chaos

CUTS = size(1, 20)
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


@pytest.mark.timeout(180 + 180 * CUTS)
@pytest.mark.proof
def test_a_job_outlives_power_cuts(tmp_path_factory: pytest.TempPathFactory) -> None:
    if why := can_have_machines():
        pytest.skip(why)
    try:
        network = Network(2)
    except (NoNamespaces, OSError) as error:
        pytest.skip(f"needs network namespaces and TUN devices: {error}")
    chance = random.Random(SEED)
    machines = Machines(tmp_path_factory.mktemp("p"), network)
    undisturbed: dict[str, tuple[str, float]] = {}
    with network, machines.powered():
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
