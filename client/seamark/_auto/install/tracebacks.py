"""Hides Seamark's frames in the traceback that a failed script prints."""

from __future__ import annotations

import contextlib
import os
import sys
from itertools import repeat as repeat
from types import TracebackType

from seamark._base.user_code import SEAMARK


def hide_own_frames() -> None:
    """Installs an exception hook that hides Seamark's frames, so that a loader's error has its usual traceback."""
    report = sys.excepthook

    def excepthook(kind: type[BaseException], error: BaseException, frames: TracebackType | None) -> None:
        shown = without_own_frames(frames)
        report(kind, error.with_traceback(shown), shown)

    sys.excepthook = excepthook


def without_own_frames(frames: TracebackType | None) -> TracebackType | None:
    """Returns the traceback without the Seamark frames that only forward a call.

    Seamark frames at the end are kept, because they raised the error.
    """
    kept: list[TracebackType] = []
    own: list[TracebackType] = []
    while frames is not None:
        code = frames.tb_frame.f_code
        if code.co_filename.startswith((SEAMARK + os.sep, contextlib.__file__) if own else SEAMARK + os.sep):
            own.append(frames)
        else:
            # The lambda of a loop's head has the line of the loop's own frame.
            kept += [] if own and code.co_name == "<lambda>" else [frames]
            own = []
        frames = frames.tb_next
    shown = None
    for each in reversed(kept + [each for each in own if "own_loops" not in each.tb_frame.f_code.co_filename]):
        shown = TracebackType(shown, each.tb_frame, each.tb_lasti, each.tb_lineno)
    return shown
