"""Finds the user's code, and any pending ``torch.distributed`` collective, in a thread's stack.

It compares file paths only, because an agent reads the stack of a process that may run another interpreter.
"""

from __future__ import annotations

import linecache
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
_COLLECTIVES = "/torch/distributed/distributed_c10d.py", "/seamark/_torch/collectives.py"
_WAITS = re.compile(r"/torch/(autograd|cuda|nn/parallel|distributed/fsdp)/|/seamark/_worker/activity/compute_time\.py$")
_BACKWARD, _BACKGROUND = "/torch/autograd/", "/seamark/_torch/background.py"
_NATIVE_WAIT = re.compile(r"(?<!\bos)\.wait\(\)")
"""Matches a line that waits for an asynchronous collective. ``Work.wait`` has no frame, unlike ``Event.wait``."""
_PROMPTS = {
    ("pdb.py", "interaction"),
    ("debugger.py", "interaction"),  # IPython's and PuDB's
    ("pydevd.py", "do_wait_suspend"),  # VS Code's and PyCharm's
    ("code.py", "interact"),
    ("embed.py", "mainloop"),
}
"""The files and functions in which debuggers and embedded shells wait for their user."""
_DUMPED = re.compile(r'^  File "(?P<file>.*)", line (?P<line>\d+) in (?P<function>.*)$')


class StackFrame(NamedTuple):
    """One frame of a thread's call stack."""

    file: str
    line: int
    function: str

    def told(self, directory: str) -> str:
        """Formats the frame as text, with its file path relative to ``directory``."""
        inside = directory.rstrip("/") + "/"
        return f"{self.file.removeprefix(inside)}:{self.line} in {self.function}"


def in_users_code(calls: Sequence[StackFrame]) -> list[StackFrame]:
    """Returns the frames in the user's own files or, if there are none, in installed packages, innermost first.

    Calls in torch, the standard library and Seamark are left out.
    """
    known = [call for call in calls if not (_BASE.search(call.file) or call.file.startswith(_SEAMARK))]
    return [call for call in known if not _INSTALLED.search(call.file)] or known


def collective(calls: Iterable[StackFrame]) -> str:
    """Returns the outermost ``torch.distributed`` function in a stack (innermost first), or an empty string."""
    inside = [call.function for call in calls if call.file.endswith(_COLLECTIVES)]
    return inside[-1] if inside else ""


def waits_for_ranks(calls: Sequence[StackFrame], helpers: Sequence[Sequence[StackFrame]] = ()) -> bool:
    """Whether a thread that is blocked in native code waits for other ranks or for its GPU, judging by its stack.

    ``helpers`` are the stacks of the threads that may work on its behalf: autograd's, which run the backward pass on a
    GPU, and Seamark's, which vote on snapshots and write checkpoints.
    """
    if not calls:
        return False
    innermost = calls[0]
    if innermost.file.endswith(_BACKGROUND) or (_BACKWARD in innermost.file and helpers):
        return bool(helpers) and all(map(waits_for_ranks, helpers))
    is_native_wait = _NATIVE_WAIT.search(linecache.getline(innermost.file, innermost.line))
    return bool(collective(calls) or _WAITS.search(innermost.file) or is_native_wait)


def in_debugger(calls: Iterable[StackFrame]) -> bool:
    """Whether a stack is that of a debugger or an embedded shell that waits for its user."""
    return any((os.path.basename(call.file), call.function.rpartition(".")[2]) in _PROMPTS for call in calls)


def dumped_threads(text: str) -> list[list[StackFrame]]:
    """Parses ``faulthandler`` output into one stack per thread, innermost frame first. The main thread is last."""
    threads: list[list[StackFrame]] = []
    for line in text.splitlines():
        if line.startswith(("Thread ", "Current thread ")):
            threads.append([])
        elif threads and (found := _DUMPED.match(line)):
            threads[-1].append(StackFrame(found["file"], int(found["line"]), found["function"]))
    return threads
