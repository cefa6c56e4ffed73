"""Keeps a copy of each output of a run's parent before the new run changes or removes it."""

from __future__ import annotations

import contextlib
import os
import stat
from pathlib import Path

from seamark._auto.files.journal import Journal, ancestors
from seamark._auto.record.events import PARENT, Event, RunRecord, Wrote, only
from seamark._auto.record.names import DIRECTORY, checksum
from seamark._base import files
from seamark._base.exceptions import RestartAbort
from seamark._base.shown_paths import shown_path
from seamark._worker.connection.notices import abort_job, tell_user

COPIES = f"{DIRECTORY}.parent-"
"""Begins the name of each directory with copies, which is in the working directory."""


class ParentFiles:
    """The outputs of a run's parent. In a run that has no parent, it does nothing.

    Args:
        events: the events of the run's record, of which those from the parent count.
        at, job: the Unix time at which the run has started from its parent, and the job that has done so.

    Attributes:
        copied: the new run's copies of the parent's files, which are as old as these.
    """

    def __init__(self, record: RunRecord, events: list[Event], at: float = 0.0, job: str = "") -> None:
        self._record, self._at = record, at
        self._journal = Journal([each for each in events if each.job == PARENT], record.absolute)
        created = (each for each in only(Wrote, events) if each.job != PARENT and each.is_new) if job else ()
        self.copied = {record.absolute(each.path) for each in created} - self._journal.first.keys()
        self._directory = record.absolute(f"./{COPIES}{checksum(job):08x}")

    def is_unchanged(self, path: str) -> bool:
        """Whether ``path`` is a file of the parent that the new run has not written to."""
        if not self._journal.first or path in self.copied:
            return False
        with contextlib.suppress(OSError):
            status = os.lstat(path)
            is_old = stat.S_ISREG(status.st_mode) and status.st_mtime <= self._at
            return is_old and self._is_output(path) and not os.path.lexists(self._copy_of(path))
        return False

    def has_own_log(self, path: str) -> bool:
        """Whether the parent has created or emptied a file, so that no other job has lines in it."""
        first = self._journal.first.get(path)
        marks = self._journal.marks
        return first is not None and (first.is_new or path in marks["log"] or path in marks["events"])

    def copies_of(self, path: str) -> list[str]:
        """Returns the copies of ``path`` that any run with a parent has made."""
        inside = os.path.relpath(self._copy_of(path), self._directory)
        directories = Path(self._directory).parent.glob(f"{COPIES}*")
        return sorted(str(copy) for each in directories if (copy := each / inside).is_file())

    def before_write(self, path: str) -> None:
        """Copies ``path`` if it is still the parent's. Raises RestartAbort if that fails."""
        self._keep(path, may_link=False)

    def before_removal(self, path: str) -> None:
        """Like `before_write`, for a file or a directory that is about to lose its name."""
        inside = files.below(path) if self._journal.first and not os.path.islink(path) else ()
        for each in (path, *inside):
            self._keep(each, may_link=True)

    def _is_output(self, path: str) -> bool:
        """Whether the parent has written a file in or after its training, or as a note. Downloads don't count."""
        journal = self._journal
        made = (each for each in (path, *ancestors(path)) if each in journal.first)
        return journal.is_note(path) or any(journal.is_changed_after(each, 0) for each in made)

    def _copy_of(self, path: str) -> str:
        return os.path.join(self._directory, self._record.portable(path).lstrip("$").removeprefix("./").lstrip("/"))

    def _keep(self, path: str, *, may_link: bool) -> None:
        if not self.is_unchanged(path):
            return
        copy = self._copy_of(path)
        unfinished = f"{copy}.{os.urandom(4).hex()}"
        try:
            os.makedirs(os.path.dirname(copy), exist_ok=True)
            files.link_or_copy(path, unfinished, may_link=may_link)
            # Another rank may have been quicker, and may have changed the file since.
            if not os.path.lexists(copy):
                os.rename(unfinished, copy)
        except OSError as error:
            if not os.path.lexists(copy):
                reason = f"the parent's {path} can't be copied before this run changes it ({error}). Make room for it, "
                abort = RestartAbort(f"{reason}or give the script another output directory")
                abort_job(abort)
                raise abort from None
        finally:
            with contextlib.suppress(OSError):
                os.unlink(unfinished)
        tell_user(
            "this run writes where its parent has written. Each file of the parent that it changes or removes is "
            f"first copied to {shown_path(self._directory)}"
        )
