"""What a rank, or its agent on its behalf, reports to the coordinator: notes, saves, errors and verdicts."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from seamark._protocol.messages.advice import Note
from seamark._protocol.messages.base import Count, Iteration, Message, Name, Part, Short, Text
from seamark._protocol.messages.verdicts import LossReport, ResumeVerdict


class SaveReport(Part, frozen=True, tag="save"):
    """A rank has written one of the ``parts`` of a step to a directory, or has failed with this ``error``.

    Parts belong together if they have the same ``attempt``. ``found``: nothing was written, and this is the newest
    complete step in the directory, -1 if it has none. ``is_final``: its script has ended, and is not run again.
    """

    directory: Text
    step: Iteration
    error: Text = ""
    found: bool = False
    part: Count = 0
    parts: Count = 1
    attempt: Short = ""
    is_final: bool = False


class FoundStates(Part, frozen=True):
    """What earlier jobs have left in a job's checkpoint directory, as its command has read it at the start.

    ``found_saves`` is empty if there is nothing. ``is_resumed``: whether the job loads these states by itself.
    """

    found_saves: Annotated[list[SaveReport], Meta(max_length=32)]
    is_resumed: bool = False


class TrainingReport(Part, frozen=True, tag="training"):
    """Reports that the ranks start or resume the run whose checkpoint directory is ``training`` (empty if none).

    If ``saves`` is set, it instead reports that a host has started the run's emergency checkpoint, and ``finished`` is
    the number of finished steps known to that host. With ``may_fall``, it instead reports that the run's next resume is
    expected to take a lower rung than its newest state.
    """

    training: Text
    saves: Iteration = -1
    finished: Iteration = -1
    may_fall: bool = False


class OutageReport(Part, frozen=True, tag="outage"):
    """Reports that the exception ``outage``, which comes from the network or from storage, is ending a rank.

    ``earlier_state`` is the run's directory, if an earlier job has saved a state there.
    """

    outage: Text
    earlier_state: Text = ""


class ErrorReport(Part, frozen=True, tag="error"):
    """Reports the exception that is ending a rank which has begun to train.

    Attributes:
        exception: its type and the first line of its message.
        step: the number of steps that were complete.
        is_after_loop: whether it was raised after the end of a loop, and before any further step.
        first_step, is_restored: the step at which this process began, and whether it found a saved state.
        reached: the number of steps that the previous processes had completed; 0 if that is not known.
        is_earlier_end_known: False if the state is from an earlier job that may have ended by an exception.
        is_auto_resumed: whether the state is one of ``--auto-resume``, and not of ``seamark.track``.
        variables: the restored or suspect variables that are nearest to the failing line.
        as_parent: the value of ``--resume-from`` that starts a new run from this one; empty if there is none.
    """

    exception: Text
    step: Count
    is_after_loop: bool = False
    first_step: Count = 0
    is_restored: bool = False
    reached: Count = 0
    is_earlier_end_known: bool = True
    is_auto_resumed: bool = True
    variables: tuple[Text, ...] = ()
    as_parent: Text = ""


class DrillReport(Part, frozen=True, tag="drill"):
    """Reports that ``drill_rank`` is about to kill itself after ``step`` steps, or why the drill is ``called_off``.

    With both a ``step`` and a reason, the rank withdraws its report, to which it got no answer. The report is sent only
    to a coordinator that has offered the drill.
    """

    drill_rank: Count
    step: Count = 0
    called_off: Text = ""


class HardwareReport(Part, frozen=True, tag="hardware"):
    """Reports ``evidence`` that points to the hardware of the rank's own host. It counts as a fault of that host."""

    evidence: Text


class BucketReport(Part, frozen=True, tag="bucket"):
    """Reports that a rank is ending because the job's own bucket did not answer Seamark's request."""


AnyReport = (
    Note
    | SaveReport
    | TrainingReport
    | OutageReport
    | ErrorReport
    | DrillReport
    | HardwareReport
    | BucketReport
    | ResumeVerdict
    | LossReport
)


class RankReport(Message, frozen=True):
    """Carries one report, whose field ``type`` names its kind. It is sent once, and only the agent acknowledges it."""

    type_id = 130
    direction = "worker -> agent -> coordinator"
    answer = "Acknowledged"
    job: Name
    member: Name
    incarnation: Name
    report: AnyReport
