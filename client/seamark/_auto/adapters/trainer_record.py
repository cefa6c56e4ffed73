"""The part of a run's record that a trainer has even without ``--auto-resume``. All ranks must take part."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping
from typing import Any

from seamark._auto.record import directory, names
from seamark._auto.record.events import Note, RunRecord, TrainingStarted, only, read_events
from seamark._auto.record.fingerprint import RunFingerprint
from seamark._base import urls
from seamark._base.environment import FROM_SCRATCH
from seamark._base.job_settings import TRAINER_DIR
from seamark._engine.lifecycle import LoopRecord
from seamark._engine.training_run import TrainingRun
from seamark._state.tracked_state import TrackedState
from seamark._torch.group import barrier, gather, own_rank, world_size
from seamark._worker.connection.notices import tell_user


class TrainerRecord(LoopRecord):
    """The record that a trainer keeps beside its state. Without ``--auto-resume``, it is the only one.

    Args:
        output, name: a trainer's output directory, and the name of its state's directory in that.
        is_first: whether this is the job's first trainer, whose directory the user can choose.

    Attributes:
        directory: where the state is saved. Rank 0's value is used.
        was_there: whether an earlier attempt created ``directory``.
        notes: the values that `note` recorded in earlier attempts.
        is_edited: after `accept`, whether the script or its settings may differ from those that saved the state.
        given_checkpoint: a checkpoint of the run that the script gives the trainer, and that the state replaces.
    """

    is_edited = False
    given_checkpoint = ""

    def __init__(self, output: str, name: str, *, is_first: bool) -> None:
        state = os.path.join(chosen_directory(is_first) or output, name)
        was_there = own_rank() == 0 and directory.exists(state)
        record = RunRecord({".": os.getcwd()})
        told = gather((record.host, state, was_there))
        _, self.directory, self.was_there = told[0]
        self._join(record, [host for host, *_ in told], TrainingStarted(0, ("", 0), "", output), name)

    def _join(self, record: RunRecord, hosts: list[str], event: TrainingStarted, name: str) -> None:
        """Completes ``event`` with the directory that the ranks agreed on. ``hosts`` has the host of each rank."""
        self._record = record
        self._leads_host = hosts.index(record.host) == own_rank()
        self._event = event
        event.directory = self.portable(self.directory)
        event.output = event.output and self.portable(event.output)
        event.prefers_newer = name == names.DIRECTORY
        self.notes: dict[str, Any] = {}

    def open(self, *, has_begun: bool) -> None:
        """Reads the earlier notes, and adds this training loop to the record.

        Call it after the job has locked the directory, and before any state is read or saved.
        """
        self._read_beside_state(has_begun=has_begun)
        if self._leads_host:
            self._record.add(self._event)

    def _read_beside_state(self, *, has_begun: bool) -> None:
        real = urls.real(self.directory)
        if FROM_SCRATCH in os.environ and not has_begun:
            if self._leads_host:
                directory.discard(real, self._record)
            barrier()
        events = read_events(real)
        self.notes = {note.name: note.value for note in only(Note, events)}
        own = [each for each in only(TrainingStarted, events) if each.directory == self._event.directory]
        alike = [each for each in own if each.number == self._event.number] or own
        self._event.fingerprint = next((each.fingerprint for each in reversed(alike) if each.fingerprint), None)
        self._add_place(real)

    def note(self, name: str, value: Any) -> None:
        """Records a value for later attempts."""
        self._record.add(Note(name, value))

    def portable(self, path: str) -> str:
        """Converts a path to the mount-independent form stored in the record."""
        return self._record.portable(urls.real(path))

    def accept(self, run: TrainingRun, state: TrackedState, built: Mapping[str, str], *, has_state: bool) -> None:
        """Records the number of ranks, which is all that this fingerprint has."""
        self._record_fingerprint(RunFingerprint({}, {}, {}, world_size(), []))
        self._name_local_files()

    def _record_fingerprint(self, fingerprint: RunFingerprint) -> None:
        if self._leads_host:
            self._event.fingerprint = fingerprint if own_rank() == 0 else None
            self._record.add(self._event)

    def _name_local_files(self) -> None:
        if urls.is_url(self.directory) and own_rank() == 0:
            tell_user(
                "the training state is saved to the bucket. Files that the script writes to this machine are lost if "
                "the machine is lost"
            )

    @property
    def is_repeated(self) -> bool:
        """Whether an earlier attempt has begun this same training, which is then repeated even without a state."""
        return False

    @property
    def how_to_restart(self) -> str:
        """The clause that says how to discard the state that an earlier job has left."""
        return f"to start again, remove {self.directory}"

    def _add_place(self, path: str) -> None:
        with contextlib.suppress(OSError):
            if not urls.is_url(path):
                os.makedirs(path, exist_ok=True)
        if path not in self._record.places:
            self._record.places.append(path)


def chosen_directory(is_first: bool) -> str:
    """Returns the directory that the user has named for the state of a job's first trainer, or an empty string."""
    return TRAINER_DIR.read() if is_first else ""
