"""Messages about a job's step times and stragglers. Timestamps are Unix times."""

from __future__ import annotations

from seamark._protocol.messages.base import Count, Duration, Message, Moment, Name, Part, Short, Text
from seamark._protocol.messages.checks import ResumeCheck
from seamark._protocol.messages.verdicts import StepLoss


class StepTime(Part, frozen=True, array_like=True):
    """The total duration of a measured step and the rank's compute time within it, in seconds."""

    step: Duration
    compute: Duration


class CurvePoint(Part, frozen=True, array_like=True):
    """One point of a time series: a timestamp and a mean value, such as the step time."""

    at: Moment
    value: Duration


class Move(Part, frozen=True):
    """Records when ranks of a job ran their first steps after moving to ``node``."""

    at: Moment
    node: Name


class Slowness(Part, frozen=True):
    """Describes a slowdown of a job, a straggler rank, or both.

    Attributes:
        step: the seconds that a step takes now.
        since, usual_step: when it has become slower, and what a step took before; -1 and 0 if it has not.
        rank, node: the rank that the others wait for; -1 if there is none.
        computes, others_compute: the compute time per step of the straggler and of a typical other rank, in seconds.
        usually_computes: the straggler's earlier compute time; 0 unless it has slowed down more than the others.
        host_is_suspect: that rank has been much slower than before for a long time, and the other hosts are not.
    """

    step: Duration
    since: Moment = -1.0
    usual_step: Duration = 0.0
    rank: int = -1
    node: Short = ""
    computes: Duration = 0.0
    others_compute: Duration = 0.0
    usually_computes: Duration = 0.0
    host_is_suspect: bool = False


class PaceRequest(Message, frozen=True):
    """An operator asks for the step times of a job."""

    type_id = 124
    direction = "operator -> coordinator"
    answer = "Pace | Refused"
    request: Count
    job: Name


class Pace(Message, frozen=True):
    """The coordinator's reply with the step times of a job, as measured since the coordinator started.

    Attributes:
        command: the job's script with its arguments.
        computes: by member, the current compute time per step, in seconds.
        at_risk: by place of ``Protection.kept``, the finished steps that were not there yet.
        snapshot: the snapshot overhead per step, in seconds.
        warm_spare: the share of the time in which a spare was warm.
        losses: some losses of rank 0, in the order in which they were computed. The steps go back after a resume.
        checks: as in ``Incidents``.
    """

    type_id = 125
    direction = "coordinator -> operator"
    request: Count
    job: Name
    command: Text
    steps: list[CurvePoint]
    moves: list[Move]
    computes: dict[str, float]
    at_risk: dict[str, list[CurvePoint]] = {}
    snapshot: list[CurvePoint] = []
    warm_spare: list[CurvePoint] = []
    losses: list[StepLoss] = []
    checks: list[ResumeCheck] = []
