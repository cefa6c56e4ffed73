"""The part "ranks" of ``size.py``: the connections and bytes that Seamark adds to each real rank of a job."""

from __future__ import annotations

import json
import os
import queue
import secrets
import signal
import socket
import statistics
import sys
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple

from rich import box
from rich.table import Table

from harness.children import environment
from harness.ports import free_port
from harness.processes import Command, Job, SystemFailed
from harness.summary import duration
from harness.systems import TRAINING

FIRST_STEPS = 4
"""The steps that count towards a start or a resume. The first snapshot is among them."""
VOTES, CHECKPOINTS = 3, 3
"""How many of each are averaged."""
SAVE_EVERY, NEVER = "2", "86400"
POLL = 0.1
LARGEST_REPORT = 1 << 18
ROWS = {
    "connections": "connections",
    "start": "bytes at the start",
    "vote": "bytes per vote",
    "checkpoint": "bytes per checkpoint",
    "resume": "bytes at a resume",
}


class Reading(NamedTuple):
    """What Seamark has added to a rank after a step. The counts begin at the start of the process."""

    rank: int
    attempt: int
    pid: int
    at: float
    connections: int
    received: int
    votes: int
    checkpoints: int


class ProcessLog:
    """Adds up what ``training/socket_meter.py`` reports of one process.

    Of the script's own connections, only the one to the TCPStore counts, with its later bytes. A connection that is
    opened and closed within a step is missed.
    """

    def __init__(self) -> None:
        self._own: dict[str, list[int]] = {}
        self._store_port = 0
        self._received: dict[str, int] = {}
        self._events = Counter[str]()

    def add(self, report: dict[str, Any]) -> Reading | None:
        """Takes in a report, and returns a reading if it is that of a step."""
        if report["event"] == "step":
            return self._reading(report)
        self._events[report["event"]] += 1
        if report["event"] == "begin":
            self._own = report["connections"]
            self._store_port = report["store_port"]
        return None

    def _reading(self, step: dict[str, Any]) -> Reading:
        for inode, (port, received) in step["connections"].items():
            if inode not in self._own:
                self._received[inode] = received
            elif port == self._store_port:
                self._received[inode] = received - self._own[inode][1]
        return Reading(
            rank=step["rank"],
            attempt=step["attempt"],
            pid=step["pid"],
            at=step["at"],
            connections=len(step["connections"].keys() - self._own.keys()),
            received=sum(self._received.values()),
            votes=self._events["vote"],
            checkpoints=self._events["checkpoint"],
        )


class MeteredJob:
    """A job of ``training/train_metered.py`` on loopback, with one ``seamark run`` for each host."""

    def __init__(self, directory: Path, ranks: int, per_host: int, save_every: str, deadline: float) -> None:
        self._ranks = ranks
        self._deadline = deadline
        self._logs: dict[int, ProcessLog] = defaultdict(ProcessLog)
        self._readings: dict[tuple[int, int], list[Reading]] = {}
        self._reports: queue.SimpleQueue[bytes] = queue.SimpleQueue()
        meter = f"seamark-bench-{secrets.token_hex(8)}"
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.bind(f"\0{meter}")
        # The socket queues few reports, and a rank would wait for room.
        self._receiver = threading.Thread(target=self._receive, daemon=True)
        self._receiver.start()
        variables = {"BENCHMARK_METER": meter, "SEAMARK_SAVE_EVERY": save_every}
        self.processes = Job(_commands(ranks, per_host, directory / "checkpoints", variables), directory)

    def close(self) -> None:
        """Kills the job."""
        self.processes.stop(grace=0.0)
        self._socket.shutdown(socket.SHUT_RD)
        self._receiver.join()
        self._socket.close()

    def _receive(self) -> None:
        while report := self._socket.recv(LARGEST_REPORT):
            self._reports.put(report)

    def readings(self, attempt: int = 0) -> list[list[Reading]]:
        """By rank, the readings of its process in one attempt."""
        return [self._readings.get((attempt, rank), []) for rank in range(self._ranks)]

    def latest(self) -> list[Reading]:
        """Each rank's latest reading in the first attempt."""
        return [own[-1] for own in self.readings()]

    def after_first_steps(self, attempt: int = 0) -> list[Reading]:
        """Waits for the first steps of an attempt, and returns each rank's reading after them."""
        self._wait("its first steps", lambda: all(len(own) >= FIRST_STEPS for own in self.readings(attempt)))
        return [own[FIRST_STEPS - 1] for own in self.readings(attempt)]

    def after_votes(self, count: int) -> list[Reading]:
        """Waits for so many further votes, and returns each rank's latest reading."""
        wanted = max(reading.votes for reading in self.latest()) + count
        self._wait("a vote", lambda: all(reading.votes >= wanted for reading in self.latest()))
        return self.latest()

    def after_checkpoints(self, count: int) -> list[Reading]:
        """Waits until so many further checkpoints have begun, and returns each rank's latest reading."""
        wanted = max(reading.checkpoints for reading in self.latest()) + count
        self._wait("a checkpoint", lambda: all(reading.checkpoints >= wanted for reading in self.latest()))
        return self.latest()

    def _wait(self, what: str, condition: Callable[[], bool]) -> None:
        until = time.monotonic() + self._deadline
        while not condition():
            self.processes.check_alive()
            if time.monotonic() > until:
                raise SystemFailed(f"waited {self._deadline:g} s for {what}: {self.processes.last_words()}")
            time.sleep(POLL)
            self._read()

    def _read(self) -> None:
        while not self._reports.empty():
            report = json.loads(self._reports.get())
            if reading := self._logs[report["pid"]].add(report):
                self._readings.setdefault((reading.attempt, reading.rank), []).append(reading)


def _commands(ranks: int, per_host: int, checkpoints: Path, settings: dict[str, str]) -> list[Command]:
    hosts = max(1, ranks // per_host)
    command = [sys.executable, "-m", "seamarkd.cli", "run", "--auto-resume", "--nproc-per-node", str(ranks // hosts)]
    command += ["--checkpoint-dir", str(checkpoints), "--no-copy-outputs"]
    script = str(TRAINING / "train_metered.py")
    variables = {**settings, "PYTHONPATH": environment()["PYTHONPATH"], "GLOO_SOCKET_IFNAME": "lo"}
    # Copies of snapshots between hosts grow with the state, and would hide the bytes of the votes.
    variables["SEAMARK_MIRROR_EVERY"] = NEVER
    if hosts == 1:
        return [Command([*command, "--standalone", script], variables)]
    variables["SEAMARK_SECRET"] = secrets.token_hex(32)
    command += ["--nnodes", str(hosts), "--master-addr", "127.0.0.1", "--local-addr", "127.0.0.1"]
    command += ["--master-port", str(free_port())]
    return [Command([*command, "--node-rank", str(host), script], variables) for host in range(hosts)]


def measure(directory: Path, ranks: int, per_host: int, deadline: float) -> dict[str, Any]:
    """Runs two jobs of this size: one without checkpoints, in which a rank is killed, and one with them.

    Returns:
        The seconds from the kill until all ranks have made a step, and each rank's figure for each of ``ROWS``.

    Raises:
        SystemFailed: a job has ended, or has not got further for ``deadline`` seconds.
    """
    with closing(MeteredJob(directory / f"{ranks}a", ranks, per_host, NEVER, deadline)) as job:
        started = job.after_first_steps()
        before = job.after_votes(1)
        after = job.after_votes(VOTES)
        killed_at = time.monotonic()
        os.kill(after[-1].pid, signal.SIGKILL)
        resumed = job.after_first_steps(attempt=1)
        restart = max(own[0].at for own in job.readings(attempt=1)) - killed_at
    per_vote = [
        (late.received - early.received) / (late.votes - early.votes) for early, late in zip(before, after, strict=True)
    ]
    with closing(MeteredJob(directory / f"{ranks}b", ranks, per_host, SAVE_EVERY, deadline)) as job:
        job.after_first_steps()
        saved = job.after_checkpoints(1), job.after_checkpoints(CHECKPOINTS)
    per_checkpoint = [
        (late.received - early.received - (late.votes - early.votes) * vote) / (late.checkpoints - early.checkpoints)
        for early, late, vote in zip(saved[0], saved[-1], per_vote, strict=True)
    ]
    return {
        "ranks": ranks,
        "restart": round(restart, 3),
        "connections": [
            max(own.connections for own in readings) for readings in zip(after, resumed, saved[-1], strict=True)
        ],
        "start": [reading.received for reading in started],
        "vote": [round(received) for received in per_vote],
        "checkpoint": [round(received) for received in per_checkpoint],
        "resume": [reading.received for reading in resumed],
    }


def table(found: Sequence[dict[str, Any]]) -> Table:
    """The largest and the mean figure of a rank, with a column for each size."""
    shown = Table(title="What Seamark adds to a real rank: largest (mean)", box=box.SIMPLE_HEAD)
    shown.add_column("")
    for size in found:
        shown.add_column(f"{size['ranks']:,} ranks", justify="right")
    for key, name in ROWS.items():
        shown.add_row(name, *(f"{max(size[key]):,} ({statistics.mean(size[key]):,.0f})" for size in found))
    shown.add_row("from a kill to the next step", *(duration(size["restart"]) for size in found))
    return shown
