"""Tells from a thread's stack what it is doing."""

from __future__ import annotations

import ast
import functools
import linecache
import queue
import sys
import threading
import traceback
import warnings
from types import FrameType

from seamark._base.user_code import is_training_file

WAITS = frozenset({
    ("threading", "wait"), ("selectors", "select"), ("concurrent.futures.thread", "_worker"),
    ("multiprocessing.connection", "_recv"), ("multiprocessing.queues", "get"),
})  # fmt: skip
"""The modules and functions in which a thread waits for another one."""


def stack_of(thread: threading.Thread) -> list[FrameType]:
    """Returns a thread's frames, innermost first. One that has ended has none."""
    if thread is threading.current_thread():
        # A frame that refers to itself would keep its callers' variables alive until the next garbage collection.
        top: FrameType | None = sys._getframe(1)
    else:
        top = sys._current_frames().get(thread.ident or 0) if thread.is_alive() else None
    return [frame for frame, _ in traceback.walk_stack(top)] if top else []


def is_of_script(frame: FrameType) -> bool:
    """Whether a frame runs the code of the script, or of the package that trains."""
    return is_training_file(frame.f_code.co_filename)


def is_busy(thread: threading.Thread) -> bool:
    """Whether a thread lives, and is not waiting for another one."""
    stack = stack_of(thread)
    return bool(stack) and (stack[0].f_globals.get("__name__"), stack[0].f_code.co_name) not in WAITS


def is_at_task(thread: threading.Thread) -> bool:
    """Whether a thread is busy with something that ends by itself, unlike a monitor or the producer of a queue."""
    own = filter(is_of_script, stack_of(thread))
    return is_busy(thread) and not any(_is_in_while(frame) or "put" in frame.f_code.co_names for frame in own)


def waiting_for(channel: queue.Queue[object]) -> set[threading.Thread]:
    """Returns the threads that are blocked in the ``get`` of a queue."""

    def is_in_get(frame: FrameType) -> bool:
        return frame.f_code.co_qualname == "Queue.get" and frame.f_locals.get("self") is channel

    return {thread for thread in threading.enumerate() if any(map(is_in_get, stack_of(thread)))}


def loop_around(frame: FrameType) -> range:
    """Returns the lines of the outermost loop in which a frame is, if any."""
    around = (lines for _, lines in _loops_in(frame.f_code.co_filename) if frame.f_lineno in lines)
    return max(around, key=len, default=range(0))


def _is_in_while(frame: FrameType) -> bool:
    return any(kind is ast.While and frame.f_lineno in lines for kind, lines in _loops_in(frame.f_code.co_filename))


@functools.cache
def _loops_in(file: str) -> list[tuple[type, range]]:
    """Returns the kind and lines of each loop. The bytecode can't tell, because its loops may be instrumented."""
    try:
        with warnings.catch_warnings(action="ignore"):
            tree = ast.parse("".join(linecache.getlines(file)))
    except (SyntaxError, ValueError):  # the user is editing the file
        return []
    loops = (node for node in ast.walk(tree) if isinstance(node, ast.While | ast.For))
    return [(type(loop), range(loop.lineno, (loop.end_lineno or loop.lineno) + 1)) for loop in loops]
