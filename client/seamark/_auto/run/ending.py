"""Stores what stays of a run whose script has ended: its final checkpoint and its outputs."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Sequence
from typing import NoReturn

from seamark._auto.record import directory
from seamark._auto.record.events import Note, RunRecord, only
from seamark._auto.sync.of_run import Travel
from seamark._auto.sync.unclosed import complete_open_files
from seamark._base.exceptions import ABORT_EXIT_CODE
from seamark._base.patching import before_call
from seamark._checkpoint_files.saving import writing
from seamark._objects.locations import store_at
from seamark._objects.store import abort_after
from seamark._worker.connection.notices import abort_job, tell_user

ENDED = "script has ended"
"""The name of the `Note` of a rank that has begun to store the end of the run."""


class Ending:
    """The end of this process's run.

    Attributes:
        is_kept: whether the finished run stays.
        final_directories: where the final states of custom loops go.
        step: the last step of the latest training loop.
    """

    def __init__(self, *, is_kept: bool = False) -> None:
        self.is_kept = is_kept
        self.step = 0
        self._error = ""
        self._holds_exit = False
        self.final_directories: list[str] = []

    def final_directory(self, run: str, number: int) -> str:
        """Returns the directory for the final state of the custom loop ``number`` of the run in ``run``."""
        self.final_directories.append(path := f"{run}/final-{number + 1}")
        return path

    def note_final_state(self, step: int, error: str = "") -> None:
        """Notes the last step of a training loop, and why its state could not be saved."""
        self.step = step
        self._error = self._error or error

    def write_final_state(self) -> None:
        """Writes this rank's part of the state that a trainer has kept in memory since its last step."""
        # Imported only here: a run is opened before the script imports torch.
        from seamark._engine.final_state import write_postponed

        self.note_final_state(self.step, write_postponed())

    def wait_for_writes(self) -> None:
        """Waits until this rank's parts of the final states of custom loops are durable."""
        from seamark._engine.final_state import wait_for_final_writes

        self.note_final_state(self.step, wait_for_final_writes())

    def hold_sudden_exit(self) -> None:
        """Makes ``os._exit(0)``, which skips the end of the run, wait for the final checkpoints that have begun."""
        if not self._holds_exit:
            self._holds_exit = True
            before_call(os, "_exit", self._wait_unless_failed)

    def _wait_unless_failed(self, status: int) -> None:
        if status == 0:
            self.wait_for_writes()

    def store_own_part(self, run: str, record: RunRecord, travel: Travel | None) -> None:
        """Stores this rank's final state, and the outputs of its host if it is the last rank there."""
        if travel and travel.is_on:
            complete_open_files()
        record.add(Note(ENDED), uploads=False)
        self.write_final_state()
        if self._error and store_at(run):
            _fail("its final checkpoint is not saved", self._error)
        if self._error:
            # A disk that suffices for the script's own files must suffice for the job.
            tell_user(f"the run has finished, but its final checkpoint is not saved: {self._error}")
        ended = [
            each for each in only(Note, record.read(only_host=True)) if each.name == ENDED and record.is_present(each)
        ]
        if travel and travel.order.hosts > 1 and len(ended) >= len(travel.local_ranks):
            try:
                self._send_outputs(travel)
            except OSError as error:
                _fail("its last upload has failed", error)

    def store_outputs(self, run: str, states: Sequence[str], travel: Travel | None) -> bool:
        """Stores the outputs as the script has left them. Call it in the job's last rank.

        Returns False if a directory has no room for them, so that the run can't be kept.
        """
        try:
            self._send_outputs(travel)
            directory.check_owner(states)
        except OSError as error:
            if _is_upload(run, travel):
                _fail("its last upload has failed", error)
            tell_user(f"the run has finished, but can't be kept: {error}")
            return False
        return True

    def _send_outputs(self, travel: Travel | None) -> None:
        with writing():
            warnings = travel.send_final(self.step) if travel else []
        for warning in warnings:
            tell_user(warning)


def _is_upload(run: str, travel: Travel | None) -> bool:
    """Whether the run's directory is meant to outlive this machine's files."""
    return store_at(run) is not None or (travel is not None and travel.is_on)


def _fail(what: str, error: OSError | str) -> NoReturn:
    reason = f"the script has ended, but {what}: {error}. The same command resumes the run, and stores its end"
    abort_job(abort_after(error, reason))
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(OSError, ValueError, AttributeError):
            stream.flush()
    # Python is exiting, and an exception would not change the exit code any more.
    os._exit(ABORT_EXIT_CODE)
