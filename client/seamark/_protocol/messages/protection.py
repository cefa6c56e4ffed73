"""What a fault would cost a job now: which of its steps are kept, and where."""

from __future__ import annotations

from seamark._protocol.messages.base import Count, Duration, Fraction, Iteration, Moment, Part, Short, Text

IN_MEMORY, ON_OTHER_HOST, ON_DISK = PLACES = ("memory", "other host", "disk")
"""The storage tiers that can hold a step's state, named as in ``Stamps.state_source``."""


class SnapshotReport(Part, frozen=True):
    """The snapshot status of a run, as seen by rank 0.

    Attributes:
        step: the finished steps at this moment.
        in_memory: the newest step of which all ranks have a snapshot; -1 for none.
        on_other_host: the newest one that survives the loss of any host.
        seconds, share: the snapshot overhead per step, and the fraction of time spent on snapshots
            since the last restart; 0 until that is measured.
        has_room: whether the hosts have memory for snapshots.
        wants_copies, has_room_for_copies: whether snapshots should go to other hosts, and whether they can.
        next_save: the seconds until the next save is due; -1 if that is not known.
        state_bytes, memory_bytes: the size of the run's state, and the most that its snapshots take of a host's
            memory; 0 if that is not known.
    """

    step: Count
    in_memory: Iteration = -1
    on_other_host: Iteration = -1
    seconds: Duration = 0.0
    share: Fraction = 0.0
    has_room: bool = True
    wants_copies: bool = False
    has_room_for_copies: bool = True
    next_save: Iteration = -1
    state_bytes: Count = 0
    memory_bytes: Count = 0


class KeptStep(Part, frozen=True):
    """The newest step in one storage tier, and its age in seconds (-1 if this coordinator did not see it arrive)."""

    step: Count
    age: Moment = -1.0


class Protection(Part, frozen=True):
    """Describes where a job's state is stored, and how many steps a failure would lose.

    Attributes:
        kept: by place, the newest step there.
        repeats: the finished steps that the death of a rank would undo; -1 if that is not known.
        wants_copies, seconds, share: as in ``SnapshotReport``.
        spare: a free node that is being prepared for the job; empty if there is none.
        is_spare_warm: it has imported the job's modules.
        dropped: why the job has less protection than it should; empty if it has all.
        host_loss: the finished steps that the loss of a host would undo, if the directory outlives it.
        next_save, state_bytes, memory_bytes: as in ``SnapshotReport``.
        directory: the path or URL of the current run's checkpoints.
    """

    kept: dict[str, KeptStep] = {}
    repeats: Iteration = -1
    wants_copies: bool = False
    seconds: Duration = 0.0
    share: Fraction = 0.0
    spare: Short = ""
    is_spare_warm: bool = False
    dropped: Text = ""
    host_loss: Iteration = -1
    next_save: Iteration = -1
    directory: Text = ""
    state_bytes: Count = 0
    memory_bytes: Count = 0
