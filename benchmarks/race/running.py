"""One race: the training on two hosts, its faults, and a scheduler that sees each of them at once."""

from __future__ import annotations

import contextlib
import hashlib
import json
import math
import os
import secrets
import signal
import socket
import struct
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import psutil

from harness.children import environment, last_words
from harness.processes import SystemFailed
from harness.systems import TRAINING
from race import rules
from race.hosts import ADDRESSES, DEVICE, STORAGE_PORT, RaceHost, linked_hosts
from race.rules import ALL, KILL, LOST, NOTICE, Conditions, RaceStep, Span, Transfers

Record = dict[str, Any]

SCRIPT = "train_race.py"
TICK = 0.25
"""The seconds between two readings of the byte counters."""
CREDENTIALS = struct.Struct("3i")
# Without a cache, dcp reads each byte once. The timeout is longer than the upload of a part.
S3FS = {"default_cache_type": "none", "config_kwargs": {"read_timeout": 600}}


class Entry(NamedTuple):
    """What one race is given.

    Attributes:
        system: "seamark", "dcp", or "nothing" for the reference.
        python: the interpreter of the system.
        conditions: of the job and its cluster.
        steps: of the training. Those after the last fault don't sleep.
        phases: for each fault, the fraction of the save cycle at which it comes.
    """

    system: str
    python: str
    conditions: Conditions
    steps: int
    phases: Mapping[str, float]


class CpuMeter:
    """Measures how busy the machine's cores are, from its construction on."""

    def __init__(self) -> None:
        self._first = psutil.cpu_times()

    def busy(self) -> float:
        """Returns the share of their time in which they were not idle."""
        now = psutil.cpu_times()
        idle = now.idle + now.iowait - self._first.idle - self._first.iowait
        return round(1 - idle / max(sum(now) - sum(self._first), 1e-9), 3)


class Observer:
    """Keeps what the ranks report, and watches the transfers of the second host, which is the victim.

    Attributes:
        steps: those of rank 0.
        faults: those from which the training has recovered.
        stalls, saves: the copies of the state, and the peer's complete checkpoints.
        copies, uploads: the victim's transfers to the other host and to the storage, while the job trains.
        pids, bits: by rank.
    """

    def __init__(self, inbox: socket.socket, victim: RaceHost, conditions: Conditions) -> None:
        self.steps: list[RaceStep] = []
        self.faults: list[Record] = []
        self.stalls: list[Span] = []
        self.saves: list[Span] = []
        self.copies: list[Span] = []
        self.uploads: list[Span] = []
        self.pids: dict[int, int] = {}
        self.bits: dict[int, str] = {}
        self._inbox = inbox
        self._victim = victim
        self._conditions = conditions
        self._began = time.monotonic()
        self._starts = -1
        self._has_stall = False
        self._watched: list[tuple[Transfers, Callable[[], int]]] = []

    def now(self) -> float:
        """Returns the seconds since the race began."""
        return round(time.monotonic() - self._began, 3)

    def as_record(self) -> Record:
        """Returns what it has seen so far, for the result file."""
        found = {
            "faults": self.faults,
            "copies": self.copies,
            "writes": self.saves or self.uploads,
            "steps": self.steps,
        }
        return {name: [*series] for name, series in found.items()}

    def watch_transfers(self) -> None:
        """Begins to add to `copies` and `uploads`."""
        size = self._conditions.size
        ways = (
            (self.copies, self._conditions.link, lambda: self._victim.link_bytes()[0]),
            (self.uploads, self._conditions.write, lambda: self._victim.uploaded),
        )
        self._watched = [(Transfers(size, seconds, found, self.now(), read()), read) for found, seconds, read in ways]

    def ignore_transfers(self) -> None:
        """Ends `watch_transfers`."""
        self._watched = []

    def tick(self) -> None:
        """Takes reports for `TICK` seconds, and then reads the counters."""
        until = time.monotonic() + TICK
        with contextlib.suppress(TimeoutError):
            while (left := until - time.monotonic()) > 0:
                self._inbox.settimeout(left)
                message, ((_, _, sender),), _, _ = self._inbox.recvmsg(4096, socket.CMSG_SPACE(CREDENTIALS.size))
                self._take(json.loads(message), CREDENTIALS.unpack(sender)[0])
        for transfers, read in self._watched:
            transfers.add(self.now(), read())

    def _take(self, report: Record, pid: int) -> None:
        rank = report["rank"]
        at = round(report["at"] - self._began, 3)
        if rank == 0 and pid != self.pids.get(0):
            self._starts += 1
        self.pids[rank] = pid
        match rank, report["what"]:
            case _, "end":
                self.bits[rank] = report["bits"]
            case 0, "stall":
                self.stalls.append(Span(at, at))
                self._has_stall = True
            case 0, "saved":
                self.saves.append(Span(round(report["began"] - self._began, 3), at))
            case 0, "step":
                self.steps.append(RaceStep(self._starts, report["number"], at, self._has_stall))
                self._has_stall = False


class Race:
    """Runs an `Entry`.

    Args:
        entry: what to run.
        hosts: where.
        control: the directory of the marks that the script looks for.
        observer: of this race.
        stop: ends the race early.
    """

    def __init__(
        self, entry: Entry, hosts: Sequence[RaceHost], control: Path, observer: Observer, stop: threading.Event
    ) -> None:
        self._entry = entry
        self._conditions = entry.conditions
        self._hosts = hosts
        self._control = control
        self._seen = observer
        self._stop = stop
        self._script = (TRAINING / SCRIPT).read_text()
        self._url = f"s3://bucket/{secrets.token_hex(4)}"
        self._interval = rules.best_interval(entry.conditions.stall, entry.conditions.write)
        self._patience = 600.0 + 6 * entry.conditions.write
        self._environment = environment(
            AWS_ENDPOINT_URL=f"http://127.0.0.1:{STORAGE_PORT}",
            FSSPEC_S3=json.dumps(S3FS),
            GLOO_SOCKET_IFNAME=DEVICE,
            OMP_NUM_THREADS="1",
            SEAMARK_SECRET=secrets.token_hex(32),
        )

    def run(self, tell: Callable[[str], None]) -> Record:
        """Returns the raw result, and tells its progress. Raises SystemFailed."""
        for host in self._hosts:
            self._start(host)
        if self._entry.phases:
            self._wait_until_settled(after=-1)
        for kind, phase in self._entry.phases.items():
            self._wait_for_phase(kind, phase)
            self._seen.faults.append(self._fail(kind) | {"phase": phase})
            outcome = rules.outcomes(self._seen.steps, self._seen.faults)[kind]
            tell(f"{kind}: a pause of {outcome.pause:.0f} s, {outcome.repeated} repeated steps, from {outcome.source}")
        measured = self._seen.as_record()
        self._finish()
        logs = [(host.disk / f"work/loss-{host.number}.csv").read_bytes() for host in self._hosts]
        return {
            "bits": [self._seen.bits[host.number] for host in self._hosts],
            "logs": [hashlib.sha256(log).hexdigest() for log in logs],
            **measured,
        }

    def _start(self, host: RaceHost) -> None:
        (host.disk / "work" / SCRIPT).write_text(self._script)
        if self._entry.system == "seamark":
            launcher = ["seamarkd.cli", "run", "--auto-resume", "--checkpoint-dir", self._url]
        else:
            launcher = ["torch.distributed.run", "--shutdown-timeout", str(math.ceil(self._conditions.notice) + 1)]
        job = ["--nnodes=2", f"--node-rank={host.number}", f"--master-addr={ADDRESSES[0]}", "--nproc-per-node=1"]
        settings = self._conditions._asdict() | {
            "steps": self._entry.steps,
            "interval": round(self._interval / self._conditions.step),
            "control": str(self._control),
            "url": self._url,
        }
        script = [SCRIPT, self._entry.system, json.dumps(settings)]
        host.start([self._entry.python, "-m", *launcher, *job, *script], self._environment)

    def _wait(self, what: str, condition: Callable[[], bool], allowed_codes: Sequence[int] | None = ()) -> None:
        """Observes until the condition holds. A launcher may exit with ``allowed_codes``, or with any for None."""
        deadline = self._seen.now() + self._patience
        while not condition():
            for host in self._hosts if allowed_codes is not None else ():
                if (code := host.exit_code) not in (None, *allowed_codes):
                    raise SystemFailed(f"host {host.number} exited with {code} before {what}: {last_words(host.log)}")
            if self._seen.now() > deadline or self._stop.is_set():
                raise SystemFailed(f"gave up waiting for {what}: {last_words(self._hosts[0].log)}")
            self._seen.tick()

    def _wait_until_settled(self, after: int) -> None:
        """Waits for the first steps of a start that is later than ``after``."""
        steps = self._seen.steps
        self._wait("the first step", lambda: bool(steps) and steps[-1].start > after)
        self._seen.watch_transfers()
        first = len(steps)
        self._wait("the first steps", lambda: len(steps) >= first + rules.SETTLING)

    def _wait_for_phase(self, kind: str, phase: float) -> None:
        """Waits for that moment in the cycle of the saves which protect against this kind of fault."""
        seen = self._seen
        if kind == ALL:
            # A cycle of Seamark's checkpoints would take longer than all the rest of a race.
            self._wait("a checkpoint", lambda: bool(seen.uploads))
            return
        since = next(step.ended for step in seen.steps if step.start == seen.steps[-1].start)
        interval = None
        if self._entry.system == "dcp":
            saves = seen.saves
            interval = self._interval
        elif kind == KILL:
            saves = seen.stalls
            # The first steps have a snapshot each.
            since = seen.now()
        else:
            saves = seen.copies

        def is_due() -> bool:
            return seen.now() >= rules.due([save for save in saves if save.ended > since], phase, interval)

        self._wait(f"a save cycle for the fault {kind}", is_due)

    def _fail(self, kind: str) -> Record:
        """Causes the fault, and waits until the training has settled again."""
        victim = self._hosts[1]
        start = self._seen.steps[-1].start
        downloaded = [host.downloaded for host in self._hosts]
        _, received = victim.link_bytes()
        self._seen.ignore_transfers()
        (self._control / "failed").touch()
        meter = CpuMeter()
        at = self._seen.now()
        if kind == KILL:
            os.kill(self._seen.pids[victim.number], signal.SIGKILL)
        gone = {KILL: [], LOST: [victim], NOTICE: [victim], ALL: self._hosts}[kind]
        if kind in (NOTICE, ALL):
            self._give_notice(gone)
        self._reschedule(gone)
        self._wait("the resume", lambda: self._seen.steps[-1].start > start)
        downloaded = [host.downloaded - before for host, before in zip(self._hosts, downloaded, strict=True)]
        received = victim.link_bytes()[1] - received
        cpu_busy = meter.busy()
        self._wait_until_settled(after=start)
        source = rules.source_of(self._conditions.size, downloaded, received)
        traffic = {"downloaded": downloaded, "received": received}
        return {"kind": kind, "at": at, "source": source, "cpu_busy": cpu_busy, **traffic}

    def _give_notice(self, hosts: Sequence[RaceHost]) -> None:
        for host in hosts:
            host.terminate()
        end = self._seen.now() + self._conditions.notice

        def is_over() -> bool:
            return self._seen.now() >= end or all(host.exit_code is not None for host in hosts)

        self._wait("the end of the notice", is_over, allowed_codes=None)

    def _reschedule(self, gone: Sequence[RaceHost]) -> None:
        """Replaces the machines that are gone. The peer is also restarted on the others, at once."""
        for host in gone:
            host.vanish()
        arrival = self._seen.now() + self._conditions.machine
        restarted = [host for host in self._hosts if host not in gone and self._entry.system == "dcp"]
        for host in restarted:
            host.stop()
        for host in restarted:
            self._start(host)
        if gone:
            self._wait("a new machine", lambda: self._seen.now() >= arrival)
        for host in gone:
            host.replace()
            self._start(host)

    def _finish(self) -> None:
        """Runs the remaining steps and the last checkpoint at full speed."""
        self._seen.ignore_transfers()
        (self._control / "hurry").touch()
        for host in self._hosts:
            host.unthrottle_storage()
        self._wait("the end", lambda: all(host.exit_code == 0 for host in self._hosts), allowed_codes=[0])
        self._seen.tick()


@contextlib.contextmanager
def _inbox(path: Path) -> Iterator[socket.socket]:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as inbox:
        # The kernel then names the sender by its pid in this namespace.
        inbox.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
        inbox.bind(str(path))
        yield inbox


def run_race(entry: Entry, home: Path, storage_port: int, stop: threading.Event, tell: Callable[[str], None]) -> Record:
    """Returns the raw result of a race, or its ``error``. Its disks and logs are in the new directory ``home``."""
    home.mkdir()
    meter = CpuMeter()
    with contextlib.ExitStack() as stack:
        # Short, because sockets are below it: the path of a Unix socket has 107 bytes at most.
        control = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="r-")))
        (control / "disk").mkdir()
        inbox = stack.enter_context(_inbox(control / "reports"))
        hosts = stack.enter_context(linked_hosts(entry.conditions, home, control / "disk", storage_port))
        observer = Observer(inbox, hosts[1], entry.conditions)
        try:
            result = Race(entry, hosts, control, observer, stop).run(tell)
        except (SystemFailed, OSError, ValueError, psutil.Error) as error:
            result = {"error": str(error), **observer.as_record()}
    return {"seconds": observer.now(), "cpu_busy": meter.busy()} | result


def reference(conditions: Conditions, steps: int) -> Entry:
    """Returns the entry without protection and without faults, whose bits and logs are the right ones."""
    return Entry("nothing", sys.executable, conditions, steps, {})
