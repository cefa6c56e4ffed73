"""Takes what a program appends to a log, while the script waits for it, for lines of the run.

The logs are the files that the command appends to with ``>>`` or ``tee -a``, and those that the run has made. Linux
does not say who has written a line, but it does count the bytes that a child has written.
"""

from __future__ import annotations

import contextlib
import functools
import io
import os
import re
import subprocess
import time
from collections.abc import Callable, Iterator
from typing import Any

from seamark._auto.files.aside import BLOCK
from seamark._auto.files.classifying import decide
from seamark._auto.files.outputs import Outputs
from seamark._auto.files.policy import Action, Operation
from seamark._auto.files.ranges import ByteSpan
from seamark._auto.hooks.callers import path_of_script
from seamark._auto.run.script_run import current_run
from seamark._base.patching import patch_all

TARGET = re.compile(r"""(?:>>\s*|\btee\s+(?:-a|--append)\s+)(?:"([^"]+)"|'([^']+)'|([^\s;&|<>()"']+))""")
BRIEF = 1.0
"""The seconds in which another job is unlikely to add a line."""

_of_programs = set[str]()
_with_other_writer = set[str]()


def install() -> None:
    """Hooks the functions that run a program and wait for its end."""
    places = ((os, "system"), (subprocess, "run"), (subprocess, "call"))
    patch_all([(module, name, functools.partial(_run, getattr(module, name))) for module, name in places])


def targets_of(command: object) -> list[str]:
    """Returns the files that a shell's command, or any word of an argument list, appends to."""
    words = command if isinstance(command, list | tuple) else [command]
    text = " ".join(os.fsdecode(word) for word in words if isinstance(word, str | bytes | os.PathLike))
    return [os.path.expanduser(os.path.expandvars("".join(groups))) for groups in TARGET.findall(text)]


def _run(original: Callable[..., Any], /, *arguments: Any, **named: Any) -> Any:
    run = current_run()
    if run is None or not path_of_script(run, "."):
        return original(*arguments, **named)
    command = arguments[0] if arguments else named.get("args", named.get("command"))
    targets = set[str]()
    for target in targets_of(command):
        with contextlib.suppress(TypeError):
            targets.add(path_of_script(run, os.path.join(named.get("cwd") or "", target), writes=True))
    targets = {path for path in targets if path and (os.path.isfile(path) or not os.path.lexists(path))}
    with _awaiting(run.outputs, targets):
        return original(*arguments, **named)


@contextlib.contextmanager
def _awaiting(outputs: Outputs, targets: set[str]) -> Iterator[None]:
    """Claims the lines of the program that runs in this block. Its command appends to the ``targets``."""
    logs = outputs.logs
    sizes: dict[str, int | None] = {}
    for path in filter(logs.may_gain_from_program, targets | logs.logs_for_programs()):
        with contextlib.suppress(OSError):
            if path in targets:
                outputs.make_again(path)
            size = os.path.getsize(path) if os.path.lexists(path) else None
            known = logs.appends.end_of(path)
            if known and size and known < size and logs.appends.unclaimed(path, ByteSpan(known, size)):
                _with_other_writer.add(path)
            if path in targets or (size is not None and path not in _with_other_writer):
                sizes[path] = size
                logs.appends.note_awaited(path, is_awaited=path in targets or path in _of_programs)
    written, began = _written_bytes(), time.monotonic()
    try:
        yield
    finally:
        written, seconds = _written_bytes() - written, time.monotonic() - began
        for path, size in sizes.items():
            with contextlib.suppress(OSError):
                if os.path.isfile(path) and os.path.getsize(path) > (size or 0):
                    _claim(outputs, path, size, written, seconds)
            with contextlib.suppress(OSError):
                logs.appends.note_awaited(path, is_awaited=False)


def _claim(outputs: Outputs, path: str, size: int | None, written: int, seconds: float) -> None:
    """Takes what follows a log's earlier ``size`` for a program's lines, unless some may be another writer's."""
    logs = outputs.logs
    # The programs of the other ranks may append at the same time.
    ranks = int(text) if (text := os.environ.get("WORLD_SIZE", "")).isdecimal() else 1
    with logs.appends.locked(), io.FileIO(path) as file:
        spans = logs.appends.unclaimed(path, ByteSpan(size or 0, os.path.getsize(path)))
        if not spans or sum(end - start for start, end in spans) > written * ranks:
            return
        has_several_lines = os.pread(file.fileno(), BLOCK, spans[0].start).count(b"\n") > 1
        if path in _with_other_writer and seconds > BRIEF and has_several_lines:
            return
        if size is not None and decide(outputs, Operation.EXTEND, path) is Action.APPEND:
            logs.spared.setdefault(path, size)
        outputs.add(path, "text", is_new=size is None)
        outputs.note_sighting(path, "appended")
        logs.add_lines_of_program(path, size, spans)
        _of_programs.add(path)


def _written_bytes() -> int:
    """Returns how many bytes this process and its ended children have written; 0 if Linux does not say."""
    with contextlib.suppress(OSError, IndexError, ValueError), io.FileIO("/proc/self/io") as file:
        return int(file.read().split()[3])
    return 0
