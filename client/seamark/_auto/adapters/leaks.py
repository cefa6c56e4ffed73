"""Frees a run that is killed after each resume because the resume restores a memory leak.

A process that resumes with a variable that grows without bound writes a note, and withdraws it if Python exits in any
way. A note that remains shows that the process was killed, as the kernel does when the memory is exhausted.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from seamark._auto.record.events import Note
from seamark._auto.run.script_run import KILLS, ScriptRun
from seamark._base.job_settings import LEAVE_OUT
from seamark._state.variables.leave_out import left_out
from seamark._torch.group import gather
from seamark._worker.connection.notices import some, tell_user

MOST_KILLS = 2
"""The number of resumes that must end in a kill, without getting further, before growing variables are left out."""


class Kills(NamedTuple):
    """The processes in a row that a job has resumed, and that were killed without getting further. It is stored.

    Attributes:
        job: the job's id. A new job counts anew, because its predecessor's host may have been lost.
        reached: the steps that were done before the first of these resumes.
        total: their number, with the latest process, unless that withdraws the note.
    """

    job: str = ""
    reached: int = -1
    total: int = 0

    def is_trapped(self, reached: int) -> bool:
        """Whether the run won't get further, if the latest process was killed after ``reached`` steps."""
        return self.total >= MOST_KILLS and reached <= self.reached

    def with_resume(self, job: str, reached: int) -> Kills:
        """Returns the count if the next process is killed too. The latest one has done ``reached`` steps."""
        is_again = job == self.job and reached <= self.reached
        return self._replace(total=self.total + 1) if is_again else Kills(job, reached, 1)


def escape_leak(run: ScriptRun, growing: Sequence[str], reached: int, *, leads_host: bool) -> None:
    """Leaves out the ``growing`` variables if the run gets no further with them. Must be called on all ranks."""
    kills = Kills(*run.notes.get(KILLS) or ())
    told = gather(([name for name in growing if not left_out().covers(name)], kills.is_trapped(reached)))
    if not (names := sorted({name for found, _ in told for name in found})):
        return
    if all(is_trapped for _, is_trapped in told):
        left_out().add(names)
        tell_user(
            f"the run resumes without the contents of {some(names, ', ')}, which grows without bound: each process "
            "that restored it was killed before it got further, probably for lack of memory. Clear it in the script, "
            f"or name it in {LEAVE_OUT}"
        )
        return
    run.notes[KILLS] = note = list(kills.with_resume(run.record.job, reached))
    if leads_host:
        run.record.add(Note(KILLS, note))
