"""An unedited script with the default settings runs on two or three hosts, which fail at random.

``SEAMARK_SEED`` chooses the job, its faults and their moments. ``-rP`` shows all terminals with the faults, and then
from where each resume came and how many steps it repeated. The test's directory has the same in the file ``story``,
and each machine's logs and disk in ``machines``.
"""

import contextlib
import os
import random
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import pytest

from harness.network import Network
from recipes.machines import OTHER_DISK
from recipes.trees import differing, tree_of
from support.buckets import Proxy, seaweedfs
from support.checkout import PROGRAMS
from support.machines import can_have_machines
from support.proofs import seeds, size
from support.requirements import require
from support.spot_machines import run_under_torchrun
from support.storms import MASTER, Fleet

SCRIPT = PROGRAMS / "unchanged/with_small_outputs.py"
ROUNDS = size(3, 12)
EPOCH_SECONDS = 4.0
KINDS = {"kill": 2, "loss": 4, "preemption": 3, "shutdown": 1, "freeze": 1, "cut": 1}
"""The methods of `Fleet` that cause a fault, and their weights."""
SILENCES = ("freeze", "cut")
SECOND_KINDS = KINDS | dict.fromkeys(SILENCES, 3)
LONG = 40.0
"""These seconds are more than a job waits for a silent host."""


class StormJob(NamedTuple):
    """What a seed runs. ``delay`` is the seconds that the bucket takes for a request, or None for a directory."""

    hosts: int
    ranks: int
    is_sharded: bool
    bank: int
    delay: float | None
    in_pods: bool


class HostFault(NamedTuple):
    """A fault that comes ``after`` so many seconds from the next mark of the script, or from now if ``mark`` is empty.

    ``seconds`` is the length of a notice or a silence. A machine is ``replaced_after`` so many seconds from its
    loss, or from the beginning of its notice.
    """

    kind: str
    host: int
    mark: str
    after: float
    seconds: float
    replaced_after: float


def draw_job(rng):
    hosts = rng.choice((2, 3))
    return StormJob(
        hosts=hosts,
        ranks=rng.choice((1, 1, 2)) if hosts == 2 else 1,
        is_sharded=rng.random() < 0.5,
        # Only a state of 16 MB or more is fetched during the setup.
        bank=rng.choice((0, 18_000)),
        delay=rng.choice((None, None, 0.0, 0.1, 0.5)),
        in_pods=rng.random() < 0.7,
    )


def draw_fault(rng, job, kinds, mark, latest):
    (kind,) = rng.choices(list(kinds), list(kinds.values()))
    return HostFault(
        kind=kind,
        host=rng.randrange(job.hosts),
        mark=mark,
        after=round(rng.uniform(0, latest), 2),
        seconds=rng.choice((1.0, 3.0, 3.0, 8.0, 8.0, LONG) if kind in SILENCES else (0.3, 1.0, 3.0, 10.0, 10.0)),
        replaced_after=rng.choice((0.0, 0.0, 2.0, 2.0, 5.0, 5.0, 10.0, LONG)),
    )


def draw_round(rng, job):
    """A fault in training, and often another during the hand-over, the wait, the setup or the repeated steps."""
    first = draw_fault(rng, job, KINDS, "", rng.choice((5, 15, 15, 70)))
    if rng.random() < 0.4:
        return [first]
    moments = [("", 1.0), ("", 6.0)]
    if first.kind not in SILENCES:
        moments += [("SETUP", 4.0), ("SETUP", 4.0), ("STEP", 1.0)]
    return [first, draw_fault(rng, job, SECOND_KINDS, *rng.choice(moments))]


def script_for(job, rounds):
    """The script with about as many epochs as these faults take. Those that come too late hit its ending."""
    seconds = sum(fault.after + fault.seconds + 5 for faults in rounds for fault in faults)
    epochs = round(seconds / EPOCH_SECONDS) + 2
    return (SCRIPT, f"--epochs={epochs}", f"--bank={job.bank}", *["--sharded"] * job.is_sharded)


@contextlib.contextmanager
def storage(job, network):
    """Yields the checkpoint directory. A bucket is on the network's first host, so a cut link can't reach it."""
    if job.delay is None:
        with tempfile.TemporaryDirectory(prefix="seamark-", dir=OTHER_DISK) as directory:
            yield directory
        return
    server = network.hosts[0]
    with seaweedfs() as port, server.call(lambda: Proxy(port, server.address)) as proxy:
        proxy.fault = lambda *_: time.sleep(job.delay)
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        os.environ["AWS_ENDPOINT_URL"] = f"http://{server.address}:{proxy.server_port}"
        try:
            yield "s3://bucket/run"
        finally:
            proxy.shutdown()


def wait_for_mark(fleet, mark):
    counts = fleet.count_marks()
    fleet.wait(f"a rank's {mark}", lambda: any(counts(mark)) or (fleet.is_calm() and fleet.has_trained()))


def cause(fleet, fault):
    # Steps count only after a restart, because ranks may still finish some after a notice.
    for mark in {"": (), "SETUP": ("SETUP",), "STEP": ("SETUP", "STEP")}[fault.mark]:
        wait_for_mark(fleet, mark)
    fleet.pass_time(fault.after)
    fleet.wait("any machine", lambda: fleet.machines)
    machine = fleet.machines.get(fault.host) or next(iter(fleet.machines.values()))
    fleet.tell(f"== {machine.name} at step {fleet.last_step}: {fault}")
    getattr(fleet, fault.kind)(machine, fault)


def wait_for_training(fleet):
    fleet.wait("the end of the faults", fleet.is_calm)
    counts = fleet.count_marks()
    fleet.wait("more steps", lambda: min(counts("STEP")) >= 6 or fleet.has_trained())


def source_of_resume(fleet):
    """From where the latest resume came, as the master says."""
    records = fleet.machines[MASTER].why() or {"outcomes": [], "checks": []}
    sources = [each["state_source"] for each in records["outcomes"]] or [
        each["verdict"]["source"] for each in records["checks"]
    ]
    return sources[-1] if sources else "unknown"


def run_round(fleet, faults):
    """Returns a line for the summary."""
    restarts = len(fleet.repeated)
    for fault in faults:
        cause(fleet, fault)
    wait_for_training(fleet)
    names = " + ".join(f"{fault.kind} of {fault.host}" for fault in faults)
    if not (repeated := fleet.repeated[restarts:]):
        return f"{names}: no restart"
    return f"{names}: from {source_of_resume(fleet)}, repeated steps: {', '.join(map(str, repeated))}"


@pytest.mark.proof
@pytest.mark.chaos
@pytest.mark.timeout(300 * (ROUNDS + 2))
@pytest.mark.parametrize("seed", seeds(1, 8))
def test_each_host_ends_with_the_weights_and_files_of_torchrun(seed, tmp_path, monkeypatch):
    require(not (why := can_have_machines()), why)
    monkeypatch.delenv("SEAMARK_SEED", raising=False)
    rng = random.Random(seed)
    job = draw_job(rng)
    last_fault = draw_fault(rng, job, KINDS, "", 2.0) if rng.random() < 0.5 else None
    rounds = [draw_round(rng, job) for _ in range(ROUNDS)]
    script = script_for(job, rounds)

    for name in ("slow", "unfinished"):
        (tmp_path / name).touch()
    options = {"hosts": job.hosts, "ranks": job.ranks, "in_pods": job.in_pods}
    with (
        ThreadPoolExecutor() as thread,
        Network(1) as network,
        storage(job, network) as location,
        Fleet(tmp_path, network, location, script, **options) as fleet,
    ):
        reference = thread.submit(run_under_torchrun, tmp_path / "torchrun", *script, hosts=job.hosts, ranks=job.ranks)
        fleet.tell(f"== seed {seed}: {job}")
        for host in range(job.hosts):
            fleet.boot(host)
        wait_for_training(fleet)
        summary = [run_round(fleet, faults) for faults in rounds]
        (tmp_path / "slow").unlink()
        fleet.wait("the end of the loop", fleet.has_trained)
        if last_fault:
            cause(fleet, last_fault)
            fleet.wait("the end of the fault", fleet.is_calm)
        (tmp_path / "unfinished").unlink()
        fleet.wait("the job's end", lambda: all(machine.has_ended for machine in fleet.machines.values()))
        for line in summary:
            fleet.tell(f"== {line}")

    reference.result()
    for host in range(job.hosts):
        wanted = tree_of(tmp_path / f"torchrun/{host}")
        assert f"out/weights-{host * job.ranks}.pt" in wanted
        different = differing(wanted, tree_of(fleet.machines[host].remains))
        assert not different, f"on host {host}"
