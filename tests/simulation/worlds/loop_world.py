"""Loops over shards as the documentation prints them, on workers and a coordinator that are killed by a seeded clock.

Each worker runs the printed lines in a thread of its own, one thread at a time, and gives way with every request. The
client library is the real one above its socket, and the coordinator's rules are the real ones above their disk.
"""

from __future__ import annotations

import ast
import os
import random
import re
import threading
from collections import Counter, defaultdict, deque
from collections.abc import Iterator
from itertools import chain
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NoReturn

import pytest
from numpy.typing import NDArray

import seamark
from seamark._base.environment import WorkerEnvironment
from seamark._protocol.messages import (
    CheckpointShard,
    CompleteShard,
    Message,
    ReportFailure,
    ShardAnswer,
    ShardEntry,
    ShardRequest,
    ShardsPage,
)
from seamark._runtime_config import RuntimeConfig
from seamark._shards import dataset as shard_dataset
from seamark._shards import failure_reports, leases, results
from seamark._shards.requests import Line
from seamarkd.coordinator.handlers.shard_requests import IdGenerator
from seamarkd.coordinator.shards.classification import Evidence
from seamarkd.coordinator.shards.ledger import ShardState
from seamarkd.coordinator.shards.service import Answer, JobShards
from support.checkout import ROOT
from worlds.shard_world import Disk

BATCH = 32
"""Samples of a batch in the printed loops."""
NODE = "n0"


def printed(page: str, beginning: str) -> ast.Module:
    """The block of Python on a page of the documentation that begins so."""
    text = (ROOT / page).read_text()
    (block,) = [code for code in re.findall(r"```python\n(.*?)```", text, re.DOTALL) if code.startswith(beginning)]
    assert f"batches({BATCH})" in block or f"batch_size={BATCH}" in block
    return ast.parse(block, page)


class BadSample(Exception):
    """What the script knows to be the data's fault."""


class Killed(BaseException):
    """SIGKILL: nothing of the process runs after it."""


class Worker:
    """A process, as a thread that runs while ``resume`` waits.

    Args:
        world: where it lives.
        rank: its place in the job.
        incarnation: its own name.
        code: what it runs.
    """

    def __init__(self, world: LoopWorld, rank: int, incarnation: str, code: ast.Module) -> None:
        self.world = world
        self.rank = rank
        self.incarnation = incarnation
        self.member = f"job/{rank}"
        self.who = WorkerEnvironment("ipc://none", "job", self.member, incarnation, 1, NODE, rank, 1)
        self.ended = False
        self.error: BaseException | None = None
        self.worked: defaultdict[int, list[int]] = defaultdict(list)
        """By shard: samples of which nothing was said yet."""
        self.answers: dict[str, ShardAnswer] = {}
        self.batch: seamark.ResultBatch
        """That was given to it last, where its results are collected."""
        self._open: list[Any] = []
        self._trainers: dict[str, Any] = {}
        self._ended: dict[Path, Any] = {}
        self._code = compile(code, "printed", "exec")
        self._killed = False
        self._turn = threading.Semaphore(0)
        self._over = threading.Semaphore(0)
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def resume(self, *, kill: bool = False) -> None:
        """Runs until its next request, or to its end."""
        self._killed = kill
        leases._open = self._open
        shard_dataset._trainers = self._trainers
        results._finished = self._ended
        self.world.running = self
        self._turn.release()
        self._over.acquire()
        if self.ended:
            self._thread.join()

    def pause(self) -> None:
        """Gives way to the others."""
        self._over.release()
        self._turn.acquire()
        if self._killed:
            self.die()

    def die(self) -> NoReturn:
        """Ends it where it is; what is closed after that says nothing."""
        self._open.clear()
        raise Killed

    def _run(self) -> None:
        self._turn.acquire()
        try:
            exec(self._code, self.world.names())
        except Killed as error:
            self.error = error
        except BaseException as error:
            self.error = error
            # As the hook does that ``watch_exceptions`` sets.
            failure_reports.report_exception(error)
        self.ended = True
        self._over.release()


class LoopLine(Line):
    """The line of a consumer, without a socket."""

    world: LoopWorld

    def __init__(self, who: WorkerEnvironment, consumer: str, dataset: str) -> None:
        self._worker = who
        self._consumer = consumer
        self._dataset = dataset
        self._lock = threading.Lock()
        self._requests = self.world.requests
        self._lease = None
        self._pid = os.getpid()

    def _exchange(self, asked: Any, kind: type[Any], patience: float = float("inf")) -> Any:
        return self.world.exchange(asked, patience)

    def _send(self, message: Message) -> None:
        """Only what a worker says of its own failure is sent so; it is heard at once."""
        assert isinstance(message, ReportFailure)
        self.world.shards.failure_reported(message)

    def _wait_for_delivery(self) -> None:
        """Nothing is on its way."""

    def page(self, first: int) -> ShardsPage:
        """All shards that are written down."""
        rows = (row for _, row in sorted(self.world.disk.rows.items()))
        entries = [ShardEntry(row.shard, ShardState(row.state).name, row.lease_id, "", "", 0, [], "") for row in rows]
        (spec,) = self.world.disk.datasets.values()
        return ShardsPage(0, "job", self._consumer, spec, entries, -1)

    def disconnect(self) -> None:
        """Nothing is connected."""

    def close(self, linger_ms: int = 0) -> None:
        """Nothing is open."""


class LoopWorld:
    """A schedule of one seed.

    Args:
        seed: of all that happens.
        code: what the workers run.
        patch: puts this world in the place of sockets and processes.
        directory: for results; it is made.
    """

    def __init__(self, seed: int, code: ast.Module, patch: pytest.MonkeyPatch, directory: Path) -> None:
        self.rng = random.Random(seed)
        self.code = code
        self.now = 0.0
        self.epoch = 0
        self.happened: Counter[str] = Counter()
        self.running: Worker
        self.requests = iter(range(1, 1 << 60))
        self.reader = 0
        self.disk = Disk()
        self.config = RuntimeConfig(
            oom_retries=1_000,
            transient_retries=1_000,
            timeout_retries=1_000,
            unknown_retries=1_000,
            no_progress_cycles=1_000,
            max_delay=1.0,
            attempt_timeout=100.0,
        )
        self.shard_size = self.rng.randrange(1, 4 * BATCH)
        self.size = self.rng.randrange(1, 5 * self.shard_size)
        few = range(self.rng.choice([0, 1, 3]))
        self.large = {self.rng.randrange(self.size): self.rng.randrange(4, BATCH) for _ in few}
        """Samples that fit into memory with so many others at most."""
        self.bad = {self.rng.randrange(self.size) for _ in range(self.rng.choice([0, 0, 1, 2]))}
        self.outputs: dict[tuple[int, int], list[int]] = {}
        """By shard and lease: samples whose results a script has written down."""
        self.counted: Counter[int] = Counter()
        self._counted_requests: set[int] = set()
        patch.setattr(leases, "WorkerEnvironment", SimpleNamespace(read=lambda: self.running.who))
        patch.setattr(leases, "Line", type("Line", (LoopLine,), {"world": self}))
        patch.setattr(failure_reports, "watch_exceptions", lambda: None)
        patch.setattr(leases, "_open", [])
        patch.setattr(shard_dataset, "_trainers", {})
        patch.setattr(shard_dataset, "get_worker_info", lambda: SimpleNamespace(id=self.reader))
        self.directory = directory
        self.printed: list[tuple[int, int, str]] = []
        """By whom, which sample and its result."""
        patch.setattr(results, "_finished", {})
        patch.setattr(leases, "time", SimpleNamespace(monotonic=lambda: self.now))
        patch.setattr(os, "fsync", lambda descriptor: None)
        patch.setattr(os, "fdatasync", lambda descriptor: None)
        self._write = os.pwrite
        patch.setattr(os, "pwrite", self.write)
        self.start()
        self.workers = [self.spawn(rank) for rank in range(self.rng.randrange(1, 4))]

    # --- what the printed lines name -----------------------------------------------------------------------

    def names(self) -> dict[str, Any]:
        """For one process."""

        def sizes(given: dict[str, Any]) -> dict[str, Any]:
            return given | {"size": self.size, "shard_size": self.shard_size}

        return {
            "seamark": SimpleNamespace(
                shards=lambda name, **given: seamark.shards(name, **sizes(given)),
                ShardDataset=lambda name, **given: seamark.ShardDataset(name, **sizes(given)),
                batches=lambda name, **given: self.batches(name, **sizes(given)),
                results=lambda out: seamark.results(self.directory),
            ),
            "print": lambda file, result: self.printed.append((self.running.rank, file, result)),
            "Path": lambda name: self.directory / name,
            "files": range(self.size),
            "infer": self.infer,
            "DataLoader": self.load,
            "work": self.work,
            "train_on": self.work,
            "read": lambda indices: indices,
            "optimizer": SimpleNamespace(step=lambda: None),
            "outputs": self.outputs,
        }

    def work(self, indices: NDArray[Any]) -> None:
        """Works on these samples, unless they are too many or one of them is bad."""
        found = indices.tolist()
        if any(len(found) > self.large.get(sample, BATCH) for sample in found):
            self.happened["out of memory"] += 1
            raise MemoryError
        if self.bad.intersection(found):
            self.happened["bad sample"] += 1
            raise BadSample
        for sample in found:
            self.running.worked[sample // self.shard_size].append(sample)

    def batches(self, name: str, **given: Any) -> Iterator[seamark.ResultBatch]:
        """The real ones, with their results in this world's directory."""
        for batch in seamark.batches(name, **given | {"out": self.directory}):
            self.running.batch = batch
            yield batch

    def infer(self, sample: int) -> str:
        """The result of a sample; with the first one of a batch all are worked on."""
        batch = self.running.batch
        if sample == batch.start:
            self.work(batch.indices)
        return f"{sample} by {self.running.incarnation}"

    def write(self, descriptor: int, data: memoryview, offset: int) -> int:
        """Writes to a file; a process may be killed in the middle of it."""
        if not self.calm and self.rng.random() < 0.02:
            self._write(descriptor, data[: self.rng.randrange(len(data))], offset)
            self.running.die()
        return self._write(descriptor, data, offset)

    def load(self, dataset: seamark.ShardDataset, **_: object) -> Iterator[seamark.ShardBatch]:
        """A DataLoader's two workers, taken in turn, and what they have read ahead."""
        readers = deque((number, iter(dataset)) for number in range(2))
        ready: deque[seamark.ShardBatch] = deque()
        ahead = self.rng.randrange(1, 5)
        while readers or ready:
            while readers and len(ready) < ahead:
                number, batches = readers.popleft()
                self.reader = number
                batch = next(batches, None)
                if batch is not None:
                    readers.append((number, batches))
                    ready.append(batch)
            if ready:
                yield ready.popleft()

    # --- requests ------------------------------------------------------------------------------------------

    def exchange(self, asked: Any, patience: float) -> ShardAnswer | None:
        """Asks until there is an answer, as ``Line`` does."""
        worker = self.running
        until, repeat_at = self.now + patience, self.now
        while self.now < until:
            if self.now >= repeat_at:
                self.request(worker, asked.message)
                repeat_at = self.now + 1.0
            if self.rng.random() < 0.5:
                worker.pause()
            answer = worker.answers.pop(asked.message.consumer, None)
            if answer is not None and answer.request == asked.request and answer.kind != "wait":
                return answer
        return None

    def request(self, worker: Worker, message: ShardRequest) -> None:
        """Arrives, is written down, and is answered; or the coordinator is killed in between."""
        killed = "" if self.calm else self.rng.choices(["", "before", "after"], [98, 1, 1])[0]
        answers = self.shards.handle(self.now, message, NODE, "")
        if killed == "before":
            self.start()
            return
        self.count(worker, message, answers)
        if killed:
            self.commit([])
            self.start()
            return
        self.commit(answers)

    def count(self, worker: Worker, message: Message, answers: list[Answer]) -> None:
        """What was worked on counts when the coordinator has written it down, once."""
        if not isinstance(message, CheckpointShard | CompleteShard) or message.request in self._counted_requests:
            return
        (answer,) = [sent.message for sent in answers if sent.message.request == message.request]
        self._counted_requests.add(message.request)
        others = message.others if isinstance(message, CompleteShard) else []
        for completed in (message, *others):
            worked = worker.worked.pop(completed.shard, [])
            if answer.kind == "stale" or completed.lease_id in answer.ended:
                self.happened["came too late"] += 1
            else:
                self.counted.update(worked)

    def commit(self, answers: list[Answer]) -> None:
        """On disk, and then to whom it may concern; some answers are lost."""
        record = self.shards.take_changes()
        if record is not None:
            self.disk.commit(record)
        for answer in answers:
            for worker in self.workers if hasattr(self, "workers") else []:
                if answer.message.consumer.startswith(f"{worker.incarnation}#"):
                    worker.answers[answer.message.consumer] = answer.message

    def nodes(self) -> frozenset[str]:
        """Where workers are."""
        return frozenset({NODE})

    # --- what happens --------------------------------------------------------------------------------------

    @property
    def calm(self) -> bool:
        """Nothing is killed any more."""
        return self.now > 60.0

    def start(self) -> None:
        """A coordinator that knows what is on the disk."""
        self.epoch += 1
        self.shards = JobShards(
            "job", self.config, IdGenerator(self.epoch), random.Random(self.rng.random()), self.nodes
        )
        self.shards.restore(self.now, self.disk.saved())
        for worker in getattr(self, "workers", []):
            self.commit(self.shards.worker_alive(self.now, worker.member, worker.incarnation))

    def spawn(self, rank: int) -> Worker:
        """A new process in this place."""
        return Worker(self, rank, f"i{self.rng.randrange(1 << 40):x}", self.code)

    def run(self) -> None:
        """Until every worker has come to the end of the printed lines."""
        while not all(worker.ended for worker in self.workers):
            assert self.now < 5_000.0, f"stranded: {self.shards.status()}"
            self.now += self.rng.uniform(0.0, 0.5)
            if not self.calm and self.rng.random() < 0.01:
                self.happened["stalled"] += 1
                self.now += self.config.attempt_timeout
            self.commit(self.shards.tick(self.now))
            worker = self.rng.choice([worker for worker in self.workers if not worker.ended])
            worker.resume(kill=not self.calm and self.rng.random() < 0.1)
            if worker.ended and worker.error is not None:
                self.replace(worker)
        self.check()

    def replace(self, worker: Worker) -> None:
        """Its agent says how it ended, and starts another."""
        expected = (Killed, MemoryError, BadSample)
        assert isinstance(worker.error, expected), repr(worker.error)
        self.happened["killed"] += isinstance(worker.error, Killed)
        evidence = Evidence(status=-9 if isinstance(worker.error, Killed) else 1, text=type(worker.error).__name__)
        self.commit(self.shards.lost(self.now, [worker.incarnation], evidence))
        self.workers[self.workers.index(worker)] = self.spawn(worker.rank)

    # --- what must hold ------------------------------------------------------------------------------------

    def check(self) -> None:
        """Every sample counts once, or is reported as left out."""
        (ledger,) = self.shards._ledgers.values()
        assert ledger.finished
        assert not ledger.count(ShardState.FAILED), ledger.status()
        left_out: set[int] = set()
        for shard, batch in ledger.skipped():
            left_out.update(*(range(*span) for span in ledger.samples_left_out(shard, batch)))
        for shard in ledger.in_state(ShardState.QUARANTINED):
            left_out.update(range(shard * self.shard_size, min((shard + 1) * self.shard_size, self.size)))
        self.happened["left out"] += len(left_out)
        assert left_out >= self.bad
        if self.directory.exists():
            results._finished = {}
            merged = seamark.results(self.directory)
            assert left_out.issuperset(merged.skipped)
            assert all(result.startswith(f"{sample} by ") for sample, result in merged.items())
            self.check_once("merged", Counter(iter(merged)), set(merged.skipped))
            lines = (self.directory / "all.txt").read_text().split("\n")
            assert {sample: line for sample, line in enumerate(lines) if line} == merged
            last = [(file, result) for rank, file, result in self.printed if rank == 0][-len(merged) :]
            assert last == [*merged.items()]
            return
        self.check_once("worked on", self.counted, left_out)
        if self.outputs:
            done = (shard for shard in range(ledger.spec.total) if ledger.state(shard) == ShardState.DONE)
            written = (self.outputs[shard, ledger.last_lease(shard)] for shard in done)
            self.check_once("written", Counter(chain.from_iterable(written)), left_out)

    def check_once(self, what: str, found: Counter[int], left_out: set[int]) -> None:
        """That nothing is there twice, and nothing missing but what was left out."""
        twice = [sample for sample, count in found.items() if count > 1]
        assert not twice, f"{what} twice: {twice}"
        lost = set(range(self.size)) - set(found) - left_out
        assert not lost, f"never {what}: {sorted(lost)}"


seamark.map_failure(BadSample, "poison_input")
