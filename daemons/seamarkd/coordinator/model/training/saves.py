"""Tracks which steps of a job are saved, which are not, and why, from the ranks' notices."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import Struct
from msgspec.structs import replace

from seamark._base.shortening import listed, shortened, without_full_stop
from seamark._protocol.messages import (
    NO_KEPT_STATE,
    NO_KNOWN_STEP,
    RESUME,
    RESUME_IF_LOADED,
    SAVES_WORK_AGAIN,
    FoundStates,
    JobProgress,
    Note,
    SaveReport,
    SavingStep,
    TrainingReport,
)
from seamarkd.coordinator.model.jobs.notes import LONGEST_NOTE

DIRECTORIES_KEPT = 32
DIRECTORIES_NAMED = 4
LONGEST_LOSS = 1_000
INCOMPLETE_KEPT = 8
"""Maximum number of partially reported checkpoints that are tracked. A part that has failed never arrives."""
OUTAGES_NOTED = 5
"""Maximum number of save outages noted. A nearly full disk may fail every other save, crowding out other notes."""
RECOVERED = "saves work again"
NOTHING_KNOWN = Note("", NO_KNOWN_STEP)
GOES_ON = Note("", RESUME)
"""Closing lines that are only a code. The command has the words."""


class Disk(Struct, frozen=True):
    """The status of a checkpoint directory.

    ``step`` is its newest complete step, or -1. ``failure`` is the latest save error, until a later save completes.
    """

    step: int = -1
    failure: str = ""
    is_written: bool = False
    """Whether this job wrote the step. A step that it only found may be corrupt, and be replaced by a lower one."""
    is_of_command: bool = False
    """Whether only the job's command has seen the step. The ranks may have reasons to use another directory."""
    is_resumed: bool = False
    """Whether the job resumes such a step by itself."""
    is_final: bool = False
    """Whether the run's script has ended, so that its steps need no checkpoint."""


class Training(Struct, frozen=True):
    """The progress of one ``track`` or ``call.live`` run.

    Attributes:
        running: its finished steps by the latest report on ranks that run, which may be a second old.
        ended: the most finished steps with which a rank has ended; -1 if none has told them.
        last_save: the highest step that a host has begun to save from its memory.
        is_open: neither an error nor a restart has followed the beginning of that save.
        may_fall: a rank expects that the next resume will not use the newest state.
    """

    running: int = 0
    ended: int = -1
    last_save: int = -1
    is_open: bool = False
    may_fall: bool = False


Disks = dict[str, Disk]
"""Checkpoint status by directory, most recently changed last. A script's own checkpoints use the empty name."""
Trainings = dict[str, Training]
"""Training runs by checkpoint directory, the current run last. A run without a directory uses the empty name."""
Incomplete = dict[tuple[str, int, str, int], set[int]]
"""By directory, step, attempt and number of parts: the parts that are written."""


def take_training(trainings: Trainings, report: TrainingReport) -> None:
    """Records that a training run, or its emergency checkpoint, has started, or that the run expects a fall."""
    name = report.training
    if report.may_fall:
        trainings[name] = replace(trainings.get(name, Training()), may_fall=True)
    elif report.saves < 0:
        trainings[name] = replace(trainings.pop(name, Training()), is_open=False)
    else:
        known = trainings.get(name, Training())
        step = max(known.last_save, report.saves) if known.is_open else report.saves
        trainings[name] = replace(known, ended=max(known.ended, report.finished), last_save=step, is_open=True)
    if len(trainings) > DIRECTORIES_KEPT:
        del trainings[next(iter(trainings))]


def cut_off_last_saves(trainings: Trainings) -> None:
    """Records that the job starts new workers, which ends the emergency checkpoints in progress."""
    for name, training in trainings.items():
        trainings[name] = replace(training, is_open=False)


def take_steps(trainings: Trainings, report: JobProgress) -> None:
    """Updates the current run's step counts from an agent's progress report."""
    if trainings:
        name, known = next(reversed(trainings.items()))
        ended = max(known.ended, report.reached.finished if report.reached else -1)
        trainings[name] = replace(known, running=max(report.committed.values(), default=known.running), ended=ended)


def take_report(disks: Disks, trainings: Trainings, incomplete: Incomplete, report: SaveReport) -> bool:
    """Applies a rank's report of a saved, found or failed checkpoint. Returns whether ``disks`` has changed."""
    before = disks.get(report.directory)
    known = before or Disk()
    training = trainings.get(report.directory, Training())
    if known.is_written and not report.found and report.step <= min(known.step, training.last_save):
        return False  # The ranks have already saved past a host's emergency checkpoint.
    if report.error:
        if report.step == training.last_save >= 0:
            trainings[report.directory] = replace(training, is_open=False)
        failure = f"step {report.step} is not saved: {without_full_stop(report.error)}"
        now = replace(known, failure=shortened(failure, LONGEST_NOTE))
    elif report.found:
        now = Disk(report.step, known.failure, known.is_written and report.step >= known.step, is_final=report.is_final)
    elif _completes(incomplete, report):
        now = Disk(report.step, is_written=True)
        for name in disks.keys() - of_ranks(disks).keys():
            del disks[name]
    else:
        return False
    disks.pop(report.directory, None)
    disks[report.directory] = now
    if len(disks) > DIRECTORIES_KEPT:
        del disks[min(disks, key=lambda name: bool(disks[name].failure))]
    return now != before


def take_found(disks: Disks, found: FoundStates) -> None:
    """Adds what the job's command has found. It may arrive late, and the ranks' reports take precedence."""
    if any(disk.is_written for disk in disks.values()):
        return
    reported = dict(disks)
    disks.clear()
    for save in found.found_saves:
        if save.directory not in reported:
            disks[save.directory] = Disk(save.step, is_of_command=True, is_resumed=found.is_resumed)
    disks.update(reported)


def of_ranks(disks: Disks) -> Disks:
    """Returns the directories that the job's ranks have reported."""
    return {name: disk for name, disk in disks.items() if not disk.is_of_command}


def _completes(incomplete: Incomplete, report: SaveReport) -> bool:
    key = report.directory, report.step, report.attempt, report.parts
    parts = incomplete.pop(key, set())
    parts.add(report.part)
    if len(parts) >= report.parts:
        return True
    incomplete[key] = parts
    if len(incomplete) > INCOMPLETE_KEPT:
        del incomplete[next(iter(incomplete))]
    return False


def present_disk(disks: Disks, trainings: Trainings) -> Disk:
    """Returns the checkpoint status of the current run. A script without a tracked run has only its own checkpoints."""
    return disks.get(next(reversed(trainings or disks), ""), Disk())


def unsaved(disks: Mapping[str, Disk]) -> str:
    """The latest failure that no save has followed; empty if there is none."""
    return next((disk.failure for disk in reversed([*disks.values()]) if disk.failure), "")


def outage_note(coded_notes: list[Note], before: str, report: SaveReport, now: str) -> Note | None:
    """A note if saves have begun to fail, or work again; ``before`` and ``now`` are results of `unsaved`."""
    outages = sum(note.code == SAVES_WORK_AGAIN for note in coded_notes)
    if bool(before) == bool(now) or outages >= OUTAGES_NOTED:
        return None
    if now:
        return Note(now)
    return Note(f"{RECOVERED}: step {report.step} is in {report.directory}", SAVES_WORK_AGAIN)


def newest_saved(disks: Mapping[str, Disk], checkpoint: int) -> Note:
    """Describes the newest saved state. ``checkpoint`` is the newest step that the script reported as saved, or 0."""
    named = [f"step {disk.step} in {name}" for name, disk in disks.items() if name and disk.step >= 0]
    if named:
        return Note(f"the newest saved state is {listed(reversed(named), DIRECTORIES_NAMED)}")
    # `checkpoint` also counts states in a host's memory, but their ranks have sent reports.
    step = max(disk.step for disk in disks.values()) if disks else checkpoint or -1
    if step >= 0:
        return Note(f"the newest saved state is step {step}")
    return Note("no step has been saved") if disks else NOTHING_KNOWN


def saving(disks: Disks, trainings: Trainings, since: int = 0) -> SavingStep | None:
    """Returns the emergency checkpoint in progress for step ``since`` or later, if there is one."""
    for name, training in trainings.items():
        if training.is_open and training.last_save >= max(since, disks.get(name, Disk()).step + 1):
            return SavingStep(training.last_save, name)
    return None


def last_lines(
    disks: Disks, trainings: Trainings, checkpoint: int, *, has_succeeded: bool, is_refused: bool = False
) -> list[Note]:
    """Returns the closing lines for an ended job: what was saved, what was lost, and how to resume.

    ``is_refused`` says that the job has ended because its resume was not the same training.
    """
    if has_succeeded:
        disks = of_ranks(disks)
    saved = {name for name, disk in disks.items() if disk.step >= 0}
    if has_succeeded and not saved and (disks or trainings):
        return [Note("", NO_KEPT_STATE)]
    # A framework may have written checkpoints that no rank reports.
    lines = [NOTHING_KNOWN if trainings and not saved else newest_saved(disks, checkpoint)]
    if has_succeeded and not unsaved(disks):
        return lines
    # Nothing is known of a directory that the ranks have not yet looked into.
    known = {name: disks[name] if name else Disk() for name in trainings if not name or name in disks}
    own = saved & (known.keys() - {""})
    if is_refused and own and not any(_has_tried_to_save(trainings[name], disk) for name, disk in known.items()):
        # The job's steps have only tested the resume.
        return lines
    # A framework or the script may count the steps of its checkpoints in another way.
    unless = ", unless another checkpoint has them" if saved - own else ""
    losses = [_loss(name, trainings[name], disk, unless, is_named=len(known) > 1) for name, disk in known.items()]
    lines += [Note(loss) for loss in losses if loss][-DIRECTORIES_NAMED:]
    present = next(reversed(trainings.values()), Training())
    if own and present.may_fall:
        lines.append(Note("a resume from that step may not be exact, so the next job may repeat steps or stop"))
    elif own and not any(losses) and present.ended >= max(present.running, 1):
        # Ranks that end at step 0 have not restored the saved state, which may be damaged.
        lines.append(Note("no finished step is lost"))
    if saved and not has_succeeded:
        is_resumed = own or any(disk.is_resumed for disk in disks.values())
        lines.append(GOES_ON if is_resumed else Note("", RESUME_IF_LOADED))
    return lines


def _has_tried_to_save(training: Training, disk: Disk) -> bool:
    return disk.is_written or bool(disk.failure) or training.last_save > disk.step


def _loss(name: str, training: Training, disk: Disk, unless: str, *, is_named: bool) -> str:
    lost = max(training.running, training.ended) - max(disk.step, 0)
    if lost <= 0 or disk.is_final:
        return ""
    if not name:
        why = "the run has no checkpoint directory"
    elif training.is_open and training.last_save > disk.step:
        why = f"the emergency checkpoint of step {training.last_save} was not completed"
    else:
        why = disk.failure
    count = f"at least {lost}" if training.running > training.ended else lost
    of = f" of {name}" if name and is_named else ""
    steps = f"step{of} is" if lost == 1 else f"steps{of} are"
    return shortened(f"{count} finished {steps} lost{unless}{why and ': '}{why}", LONGEST_LOSS)
