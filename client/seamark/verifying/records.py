"""What ``seamark verify`` and the ranks of one run tell each other, and the files in which they do."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import Literal, TypeVar

import msgspec
from msgspec import Struct

T = TypeVar("T")

Kind = Literal["parameter", "setting", "optimizer state", "tracked object", "buffer", "other model", "file"]
Moment = Literal["backward", "update"]
"""The beginning of a backward pass, or of the optimizer's step."""


class ValueDigest(Struct, frozen=True, array_like=True):
    """A tensor or a builtin value, in a few bytes.

    Attributes:
        exact: equal only for equal bits. For a builtin value or a single number, it is the value's text.
        sums: of equal parts of the tensor, to tell how far two tensors are apart.
    """

    kind: Kind
    exact: str
    sums: tuple[float, ...] = ()
    is_tensor: bool = False


Values = dict[str, ValueDigest]
"""By a name that the user knows."""


class Step(Struct):
    """The state of one rank around one step of an optimizer.

    Attributes:
        number: from 0, as in the run without kills.
        kills: that have happened before it.
        gradients: a digest of those that the optimizer got, to tell where a difference comes from.
        optimizer: the name of its class.
    """

    number: int
    kills: int
    before: Values
    after: Values
    gradients: str = ""
    optimizer: str = ""


class Kill(Struct, frozen=True):
    """A planned failure: which ranks to kill, in which step, and at which point of that step."""

    ranks: tuple[int, ...]
    step: int
    moment: Moment


class ProbePlan(Struct):
    """What the ranks of a run have to do.

    Attributes:
        steps: they stop after so many.
        module: the script is a module.
        work, cwd: the directory with the script's own files, and its working directory in that.
        writable: the other directories in which the script may write.
        inputs: paths that the user has declared to be no output.
        reference: the directory of the first run without kills; empty in a run without kills.
        is_command: the script is a command, and each of its processes in which an optimizer steps is a rank.
    """

    steps: int
    module: bool
    work: str
    cwd: str
    writable: list[str]
    inputs: list[str]
    kills: list[Kill] = []
    reference: str = ""
    is_command: bool = False


class Stop(Struct):
    """Why a run goes no further.

    Attributes:
        why: ``limit``: it has made its steps. ``end``: the script has ended. ``again``: it has begun again after a
            kill. ``fault``: a run without kills has had a fault. ``write``, ``resume``: the script wants to write to
            ``path``, or to continue from it, and that is the user's.
        files: the contents of the files that the script has written.
    """

    why: Literal["limit", "end", "again", "fault", "write", "resume"]
    path: str = ""
    files: dict[str, Values] = {}


class Trace(Struct):
    """A whole run: the steps of each rank in the order of time, the kills that have happened, and its end."""

    ranks: dict[int, list[Step]]
    kills: list[Kill] = []
    stop: Stop | None = None
    world_size: int = 1


class RunFiles:
    """The directory of one run."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    def put(self, name: str, value: object) -> None:
        """Writes a file that is complete as soon as it exists."""
        unfinished = self.directory / f".{name}.{os.getpid()}"
        unfinished.write_bytes(msgspec.json.encode(value))
        unfinished.replace(self.directory / name)

    def get(self, name: str, kind: type[T]) -> T | None:
        with suppress(FileNotFoundError):
            return msgspec.json.decode((self.directory / name).read_bytes(), type=kind)
        return None

    def plan(self) -> ProbePlan:
        return msgspec.json.decode((self.directory / "plan").read_bytes(), type=ProbePlan)

    def stop(self, stop: Stop) -> None:
        """Asks for the end of the run. The first reason counts."""
        if not (self.directory / "stop").exists():
            self.put("stop", stop)

    def add(self, rank: int, step: Step) -> None:
        with (self.directory / f"steps-{rank}").open("ab", buffering=0) as file:
            file.write(msgspec.json.encode(step) + b"\n")

    def steps(self, rank: int) -> list[Step]:
        """The steps of a rank, without one that it has not written completely."""
        path, steps = self.directory / f"steps-{rank}", []
        for line in path.read_bytes().splitlines() if path.exists() else ():
            with suppress(msgspec.DecodeError):
                steps.append(msgspec.json.decode(line, type=Step))
        return steps

    def kills(self) -> list[Kill]:
        """The kills of the plan that have hit all their ranks."""
        planned = self.plan().kills
        return [kill for kill in planned if all(self.get(f"killed-{kill.step}-{rank}", bool) for rank in kill.ranks)]

    def trace(self) -> Trace:
        ranks = sorted(int(path.name.removeprefix("steps-")) for path in self.directory.glob("steps-*"))
        steps = {rank: self.steps(rank) for rank in ranks}
        return Trace(steps, self.kills(), self.get("stop", Stop), self.get("world-size", int) or 1)
