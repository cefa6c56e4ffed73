"""The drill of ``seamark run --drill``, as the coordinator sees it. This module is pure.

The coordinator offers the drill in the workers' environment. A rank reports that it is about to kill itself, or why it
won't. The end of that generation of workers is then a planned restart, which counts toward no limit.
"""

from __future__ import annotations

from msgspec import Struct
from msgspec.structs import replace

from seamark._base.environment import DRILL, DrillStage
from seamark._protocol import cause_codes
from seamark._protocol.messages import Cause, Failure, JobSpec

NO_DRILL = "there is no drill, because "
ENDED_FIRST = (
    "the job has ended without its drill, which needs about a dozen steps with snapshots, under --auto-resume or "
    "seamark.track"
)


class Drill(Struct, frozen=True):
    """A drill that has begun or, without a ``generation``, was called off.

    Attributes:
        generation: the workers that the drill ends.
        member, incarnation, rank, node: the worker that dies. With a launcher, ``rank`` is one of its subprocesses.
        step: the number of steps that were complete.
    """

    generation: int | None = None
    member: str = ""
    incarnation: str = ""
    rank: int = 0
    node: str = ""
    step: int = 0

    @property
    def text(self) -> str:
        """The cause of the restart, for the user."""
        return f"drill: rank {self.rank} was killed on purpose after {self.step} steps"

    def in_place_of(self, failure: Failure) -> Failure:
        """Returns the drill as the cause of a worker's end. All workers get the same one, so it is recorded once."""
        cause = Cause(kind="injected", text=self.text, code=cause_codes.DRILL)
        return replace(
            failure, member=self.member, incarnation=self.incarnation, rank=self.rank, node=self.node, cause=cause
        )


def is_awaited(spec: JobSpec, drill: Drill | None) -> bool:
    """Returns whether a job should have a drill that has neither begun nor been called off."""
    # A job that a coordinator has adopted from its nodes has the stage of their last roster.
    return drill is None and spec.env.get(DRILL) in (DrillStage.ASKED, DrillStage.DUE)


def with_stage(spec: JobSpec, drill: Drill | None, generation: int) -> JobSpec:
    """Returns the job's spec for the workers of ``generation``, whose environment has the stage of the drill."""
    if DRILL not in spec.env:
        return spec
    stage = DrillStage.OVER
    if is_awaited(spec, drill):
        stage = DrillStage.DUE
    elif drill is not None and drill.generation == generation - 1:
        stage = DrillStage.RESUMED
    return replace(spec, env=spec.env | {DRILL: stage.value})
