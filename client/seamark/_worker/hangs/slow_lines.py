"""Extends the wrapper's idle timeout at a line where a rank repeatedly hangs, since it may just be slow.

Each rank counts its own hangs in host memory. Other ranks don't need the counts, because a job is considered hung only
when all its ranks have timed out.
"""

from __future__ import annotations

import functools
import json
from contextlib import suppress

from seamark._base.shown_paths import job_directory
from seamark._worker.activity.progress import Phase, ProgressPage
from seamark._worker.connection.notices import tell_user
from seamark._worker.hangs.callstack import own_line
from seamark._worker.hangs.stacks import main_calls
from seamark._worker.hangs.timeouts import MORE_TIME
from seamark._worker.host.host_memory import Area
from seamark._worker.host.launched import rank_memory

HANGS = 2
"""The number of hangs after which a line's timeout is extended. If it hangs again, the normal timeout returns."""
LATE = 0.25
"""The fraction of the idle timeout without a ``ping()`` after which the current line is sampled."""


class SlowLines:
    """The lines at which one rank has hung. Only the thread that talks to the agent calls the methods."""

    def __init__(self, page: ProgressPage, rank: int) -> None:
        self._page = page
        self._rank = rank
        self._iteration = self._pings = -1
        self._began = 0.0
        self._line = ""
        """Where the rank was last seen in this step, or the line for which the step has got more time."""
        self._is_patient = self._has_hung = False

    def look(self, now: float) -> None:
        """Extends the step's timeout if the rank is at a line known to be slow. Call it several times per timeout."""
        page, limits = self._page, self._page.timeouts
        iteration, pings = page.iteration, page.pings
        if (iteration, pings) != (self._iteration, self._pings):
            if self._is_patient and iteration == self._iteration and now - self._began >= limits.idle:
                self._note(None)
            self._iteration, self._pings, self._began = iteration, pings, now
            self._line, self._is_patient, self._has_hung = "", False, False
        if page.is_patient or self._has_hung or not 0 < LATE * limits.idle <= now - self._began:
            return
        counts = page.phase is Phase.WORKING and not any(section.timeout for section in page.sections)
        self._line = _present_line() if counts else ""
        self._is_patient = bool(self._line) and self._hangs.get(self._line, 0) in (HANGS, None)
        if self._is_patient:
            page.be_patient_after(pings)
            tell_user(
                f"the job has hung twice at {self._line}, which may only be slow: Seamark now waits up to "
                f"{limits.longer_idle:g} s there instead of {limits.idle:g} s. To avoid these restarts, {MORE_TIME}"
            )

    def hung(self) -> None:
        """Attributes a hang of the job to the line at which this rank was last seen."""
        if self._line and (hangs := self._hangs.get(self._line, 0)) is not None:
            self._note(hangs + 1)
        self._line, self._is_patient, self._has_hung = "", False, True

    def _note(self, hangs: int | None) -> None:
        self._hangs[self._line] = hangs
        if self._area is not None:
            with suppress(OSError):
                self._area.write_header(json.dumps(self._hangs).encode())

    @functools.cached_property
    def _hangs(self) -> dict[str, int | None]:
        """The hang count of each line; None if the extended timeout helped there and is now permanent."""
        header = self._area.read_header() if self._area is not None else b""
        return dict(json.loads(header or b"{}"))

    @functools.cached_property
    def _area(self) -> Area | None:
        with suppress(OSError):
            if (memory := rank_memory()) is not None:
                return memory.area(f"hangs of rank {self._rank}")
        return None


def _present_line() -> str:
    # The working directory may have been removed.
    with suppress(OSError):
        if (line := own_line(main_calls())) is not None:
            return line.told(job_directory())
    return ""
