"""The trace of a rank: what it has recorded about some of its steps, so that a resume can be checked.

Each rank's trace is in the memory of its host, and a copy is on the host that has the copy of its snapshots. Beside the
checkpoints, it is the file ``seamark-traces/rank-N``. This module imports no torch.
"""

from __future__ import annotations

import contextlib
import os
import zlib
from collections.abc import Collection, Iterable, Mapping

import msgspec

from seamark._base.urls import is_url
from seamark._objects.locations import any_store
from seamark._worker.host.host_memory import HostMemory

OWN, COPY = "trace of rank ", "copy of the trace of rank "
"""Name prefixes of areas in host memory. The rank is appended."""
FOLDER = "seamark-traces"
PATIENCE = 2.0
"""Seconds for which a request to a bucket is retried. A trace is not worth a longer wait."""
MOST_COMPARED = 32
"""The number of records that are kept after each step from which the run may resume."""

WEIGHTS, OPTIMIZER_STATE = "weights", "optimizer state"
"""The digests of a step that begins with a snapshot or a restore."""
BEFORE_STEP, AFTER_STEP = "before the step: ", "after the step: "
"""The prefixes of the digests that such a step gets when it ends, under ``--auto-resume``. A model's name follows."""
GRADIENTS = "gradients of optimizer "
"""The prefix of the digests that an optimizer's first update after a snapshot has. Its number is appended."""
OPTIMIZER, STEPS_ON_GPU = "optimizer", "step counts on a GPU"
"""The digests of the optimizers' step counts in host memory, and of those on a GPU."""
DATA, BATCH = "data", "batch"
"""The digest of the loop's item if that has arrays in host memory, and otherwise."""
LOOP = "loop"
"""The digest of that loop's name. In a process's first steps, it may be a loop inside of the step."""
RNG = "RNG state of "
"""The prefix of the digests of the global generators."""
MACHINE, GPU = "machine", "model of the GPU"
"""The digests of all that chooses the kernels, and of the part on which random numbers depend too."""

_SIGNATURE = b"seamark trace 1\n"


class DamagedTrace(ValueError):
    """Raised for stored bytes that are not a whole trace."""


class StepRecord(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What a rank has observed in one step.

    Only digests that both records have are compared, so a digest that is computed differently needs a new name.

    Attributes:
        rates: the learning rates.
        digests: numbers that stand for the state before the first backward pass, and for gradients, by name.
        losses: the scalars from which the step's first backward passes have started.
        precision: the machine epsilon of the least precise of them.
        on_gpu: whether the losses were computed on a GPU.
        update_at: the number of losses before the step's first update; None if it has made none.
        gradient_norm: the norm of a sample of the first gradients that have a digest.
        batches: for each loader, the digests of its first batches since the step has begun, by their count.
        indices: the same for the indices of the batches' samples, as far as a sampler has given them.
        timers: the values of the script's variables that hold a reading of a clock.
    """

    step: int
    rates: tuple[float, ...] = ()
    digests: dict[str, int] = {}
    losses: tuple[float, ...] = ()
    precision: float = 0.0
    on_gpu: bool = False
    update_at: int | None = 1
    gradient_norm: float = 0.0
    batches: dict[str, dict[int, int]] = {}
    indices: dict[str, dict[int, int]] = {}
    timers: tuple[float | None, ...] = ()

    @property
    def is_of_step(self) -> bool:
        """Whether the step itself was observed, and not only batches."""
        return bool(self.digests or self.rates or self.losses)

    @property
    def is_whole(self) -> bool:
        """Whether the record shows what the step has done to the weights."""
        return any(name.startswith(AFTER_STEP) for name in self.digests)


class RankTrace(msgspec.Struct, frozen=True):
    """The records of one rank.

    Attributes:
        run: the id that the run's snapshots have too.
        ranks: the world size.
        suspects: the objects that the snapshots may not cover.
        checkpoints: the steps of the run's latest checkpoints, whose records must be kept.
        anchors: the steps of its anchors, whose records must be kept too.
        simulators: as in ``Suspects``.
        is_deterministic: whether the run's resumes have shown that it repeats each bit.
    """

    run: str
    ranks: int
    records: list[StepRecord] = []
    suspects: tuple[str, ...] = ()
    checkpoints: tuple[int, ...] = ()
    anchors: tuple[int, ...] = ()
    simulators: tuple[str, ...] = ()
    is_deterministic: bool = False

    def encode(self) -> bytes:
        """Returns the stored form: a signature, a CRC-32, and MessagePack."""
        body = msgspec.msgpack.encode(self)
        return _SIGNATURE + zlib.crc32(body).to_bytes(4, "little") + body

    @classmethod
    def decode(cls, data: bytes) -> RankTrace:
        """Reads the result of `encode`, or raises `DamagedTrace`."""
        body = data[len(_SIGNATURE) + 4 :]
        if data == _SIGNATURE + zlib.crc32(body).to_bytes(4, "little") + body:
            with contextlib.suppress(msgspec.DecodeError):
                return msgspec.msgpack.decode(body, type=cls)
        raise DamagedTrace

    def has_step_from(self, step: int) -> bool:
        """Returns whether a run that resumes from ``step`` repeats a recorded step."""
        return any(record.step >= step for record in self.records)


def last_whole_step(records: Iterable[StepRecord]) -> int:
    """Returns the latest step whose record `StepRecord.is_whole`; -1 if there is none."""
    return max((record.step for record in records if record.is_whole), default=-1)


def worth_keeping(records: Mapping[int, StepRecord], starts: Collection[int]) -> dict[int, StepRecord]:
    """Returns the latest records, and those that a resume from one of the steps ``starts`` would compare."""
    steps = sorted(records)
    kept = set(steps[-MOST_COMPARED:])
    for start in starts:
        kept.update([step for step in steps if step >= start][:MOST_COMPARED])
    return {step: records[step] for step in steps if step in kept}


def traces_in(memory: HostMemory, prefix: str) -> dict[int, bytes]:
    """Returns the encoded traces in a host's memory by rank. ``prefix`` is `OWN` or `COPY`."""
    found = {int(name.removeprefix(prefix)): area.read_header() for name, area in memory.areas(prefix).items()}
    return {rank: data for rank, data in found.items() if data}


def read_trace(directory: str, rank: int) -> bytes:
    """Returns a rank's encoded trace from a checkpoint directory, or raises an OSError."""
    return any_store(directory, PATIENCE).get(f"{FOLDER}/rank-{rank}")


def write_traces(directory: str, traces: Mapping[int, bytes]) -> None:
    """Stores encoded traces, by rank, in a checkpoint directory. If that fails, the next resume is not checked."""
    # The user may have deleted the directory.
    if not traces or not (is_url(directory) or os.path.isdir(directory)):
        return
    with contextlib.suppress(OSError):
        store = any_store(directory, PATIENCE)
        files = {f"{FOLDER}/rank-{rank}": data for rank, data in traces.items()}
        if not is_url(directory):
            # Some mounted buckets can't overwrite a file.
            store.delete(list(files))
        for wait in [store.begin_put(name, [data]) for name, data in files.items()]:
            wait()
