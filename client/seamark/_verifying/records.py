"""The records that ``seamark verify`` exchanges with the ranks of a run, and the files that hold them."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Literal

import msgspec
from msgspec import Struct

from seamark._base import files
from seamark._protocol.messages import DIFFERS, ResumeVerdict

Kind = Literal["parameter", "setting", "optimizer state", "tracked object", "buffer", "other model", "file"]
Moment = Literal["backward", "update"]
"""The point in a step at which a rank is killed: the start of the backward pass or of ``optimizer.step()``."""


class ValueDigest(Struct, frozen=True, array_like=True):
    """A compact digest of a tensor or a builtin value.

    Attributes:
        exact: equal only for bitwise identical values. For a builtin value or a single number, it is the value's text.
        sums: the sums of equal-sized chunks of the tensor, used to estimate the distance between two tensors.
    """

    kind: Kind
    exact: str
    sums: tuple[float, ...] = ()
    is_tensor: bool = False


Values = dict[str, ValueDigest]
"""Digests keyed by an object name that the user recognizes."""


class Step(Struct):
    """The digests of one rank's state before and after one optimizer step.

    Attributes:
        number: the zero-based step number, as in the reference run.
        kills: the number of kills before this step.
        gradients: a digest of the gradients that the optimizer used, to locate the source of a difference.
        optimizer: the optimizer's class name.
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
    """The instructions for the ranks of one verification run.

    Attributes:
        steps: the number of steps after which the ranks stop.
        module: whether the script is a module.
        work, cwd: the directory with the script's own files, and its working directory in that.
        writable: the other directories in which the script may write.
        inputs: paths that the user has declared as inputs.
        reference: the directory of the run in which a resumed rank looks for its step; empty without kills.
        is_command: the script is a command, and each of its processes in which an optimizer steps is a rank.
        repeats_steps: whether each kill goes back some steps, for the check of its resume.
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
    repeats_steps: bool = False


class Stop(Struct):
    """The reason why a verification run stops.

    Attributes:
        why: ``limit``: the run reached its step limit. ``end``: the script ended. ``again``: training restarted from
            step 0 after a kill. ``fault``: the run failed before any kill. ``write``, ``resume``: the script tried to
            write to or resume from ``path``, which belongs to the user.
        files: digests of the files that the script has written.
    """

    why: Literal["limit", "end", "again", "fault", "write", "resume"]
    path: str = ""
    files: dict[str, Values] = {}


class Trace(Struct):
    """A whole run: the steps of each rank in the order of time, the kills that have happened, and its end.

    Attributes:
        is_checked: whether Seamark checks the script's resumes, as it does under ``--auto-resume`` and ``track``.
        verdicts: the results of these checks, by the number of kills before the resume.
    """

    ranks: dict[int, list[Step]]
    kills: list[Kill] = []
    stop: Stop | None = None
    world_size: int = 1
    is_checked: bool = False
    verdicts: dict[int, ResumeVerdict] = {}


class RunFiles:
    """Reads and writes the files through which ``seamark verify`` and the ranks of one run communicate."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    def put(self, name: str, value: object) -> None:
        """Atomically writes ``value`` as JSON to the file ``name``."""
        files.write(self.directory / name, msgspec.json.encode(value), sync="nothing")

    def get[T](self, name: str, kind: type[T]) -> T | None:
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
        """Returns a rank's recorded steps, skipping any that were only partly written."""
        path, steps = self.directory / f"steps-{rank}", []
        for line in path.read_bytes().splitlines() if path.exists() else ():
            with suppress(msgspec.DecodeError):
                steps.append(msgspec.json.decode(line, type=Step))
        return steps

    def kills(self) -> list[Kill]:
        """The kills of the plan that have hit all their ranks."""
        planned = self.plan().kills
        return [kill for kill in planned if all(self.get(f"killed-{kill.step}-{rank}", bool) for rank in kill.ranks)]

    def add_verdict(self, kills: int, verdict: ResumeVerdict) -> None:
        """Stores the verdict on the resume after ``kills`` kills. Several ranks or loops may each have one."""
        self.put(f"{'difference' if verdict.outcome == DIFFERS else 'verdict'}-{kills}", verdict)

    def verdicts(self) -> dict[int, ResumeVerdict]:
        """Returns the verdict after each kill that has one. A difference counts before any other outcome."""
        found = {}
        for kills in range(1, len(self.plan().kills) + 1):
            if verdict := self.get(f"difference-{kills}", ResumeVerdict) or self.get(f"verdict-{kills}", ResumeVerdict):
                found[kills] = verdict
        return found

    def trace(self) -> Trace:
        ranks = sorted(int(path.name.removeprefix("steps-")) for path in self.directory.glob("steps-*"))
        steps = {rank: self.steps(rank) for rank in ranks}
        world_size, is_checked = self.get("world-size", int) or 1, bool(self.get("is-checked", bool))
        return Trace(steps, self.kills(), self.get("stop", Stop), world_size, is_checked, self.verdicts())
