"""Finds, in the calls of a thread, the user's own code and the collective of ``torch.distributed`` in which it waits.

It compares file paths only, because an agent reads the stack of a process that may run another interpreter.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Sequence
from typing import NamedTuple

_SEAMARK = os.path.abspath(os.path.join(__file__, *[os.pardir] * 3)) + os.sep
_BASE = re.compile(
    r"^<|"  # frozen or generated code without a file
    r"/lib(64)?/python3(\.\d+t?)?/(?!(site|dist)-packages/)|"  # the standard library
    r"/torch/(_[a-z]+|autograd|cuda|distributed|fx|nn|optim|utils)/|/torch/[^/]+\.py$|"
    r"/torchinductor_|/seamarkd/agent/keeper/|/seamark/_(base|torch)/|/site-packages/seamark/"
)
_INSTALLED = re.compile(r"/(site|dist)-packages/")
_COLLECTIVES = "/torch/distributed/distributed_c10d.py"
_WAITS = re.compile(r"/torch/(autograd|cuda|nn/parallel|distributed/fsdp)/")
_DUMPED = re.compile(r'^  File "(?P<file>.*)", line (?P<line>\d+) in (?P<function>.*)$')


class StackFrame(NamedTuple):
    """A function that was called and has not returned."""

    file: str
    line: int
    function: str

    def told(self, directory: str) -> str:
        """The call as text, with the file relative to this directory."""
        inside = directory.rstrip("/") + "/"
        return f"{self.file.removeprefix(inside)}:{self.line} in {self.function}"


def in_users_code(calls: Sequence[StackFrame]) -> list[StackFrame]:
    """The calls in the user's own files, or else those in packages that the user has installed; innermost first.

    Calls in torch, the standard library and Seamark are left out.
    """
    known = [call for call in calls if not (_BASE.search(call.file) or call.file.startswith(_SEAMARK))]
    return [call for call in known if not _INSTALLED.search(call.file)] or known


def collective(calls: Iterable[StackFrame]) -> str:
    """The outermost function of ``torch.distributed`` among calls, innermost first; empty if there is none."""
    inside = [call.function for call in calls if call.file.endswith(_COLLECTIVES)]
    return inside[-1] if inside else ""


def own_line(calls: Sequence[StackFrame]) -> StackFrame | None:
    """The user's line among calls, innermost first; None if they show that the thread waits for other ranks."""
    if not calls or collective(calls) or _WAITS.search(calls[0].file) or calls[0].file.startswith(_SEAMARK):
        return None
    return next(iter(in_users_code(calls)), None)


def dumped_threads(text: str) -> list[list[StackFrame]]:
    """The calls of each thread, innermost first, from the output of ``faulthandler``; the main thread is the last."""
    threads: list[list[StackFrame]] = []
    for line in text.splitlines():
        if line.startswith(("Thread ", "Current thread ")):
            threads.append([])
        elif threads and (found := _DUMPED.match(line)):
            threads[-1].append(StackFrame(found["file"], int(found["line"]), found["function"]))
    return threads
