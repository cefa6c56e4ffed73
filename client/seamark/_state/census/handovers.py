"""Records the work that the script gives to threads and processes, and the items that it takes from them.

Only the script's own calls count, so the threads and workers of loaders, loggers and compilers don't. Nor does what an
iterable does to yield a batch, because fast-forwarding repeats that.
"""

from __future__ import annotations

import functools
import itertools
import multiprocessing.pool
import multiprocessing.process
import multiprocessing.queues
import os
import queue
import re
import subprocess
import sys
import threading
import time
import weakref
from collections.abc import Callable, Hashable
from concurrent.futures import Future, ProcessPoolExecutor, ThreadPoolExecutor
from dataclasses import dataclass
from multiprocessing.connection import _ConnectionBase
from types import FrameType
from typing import Any

import numpy as np
import torch

from seamark._base.logger_packages import is_logger_command
from seamark._base.patching import patch
from seamark._base.proc import stat_fields
from seamark._base.shown_paths import shown_path
from seamark._base.user_code import is_users_function
from seamark._state.census import threads
from seamark._state.loaders.passes import taking_passes
from seamark._state.variables import kinds
from seamark._state.variables.model_search import MOST_FIELDS
from seamark._worker.activity.steps import STEPS

SAVING = re.compile("save|checkpoint")
"""Matches the names of functions that save, such as those with which Lightning and torch begin a background save."""
POLLING = frozenset({"empty", "qsize", "poll"})
"""The methods with which code takes only what has arrived, such as the readings of a monitor."""
SENDING = frozenset({"put", "put_nowait", "send"})
MOST_WORK = 1_000
"""The number of records beyond which those of finished work are dropped at once."""


@dataclass
class Work:
    """Something that the script has given to a thread or a process.

    Attributes:
        name: a noun phrase.
        at: the monotonic time of the handover.
        is_of_each_step: whether the step before has handed over work of this name too.
    """

    name: str
    is_done: Callable[[], bool]
    at: float
    is_of_each_step: bool


@dataclass
class Taken:
    """The script's calls that have taken items from one queue or pipe.

    Attributes:
        place: the file and line of the first call.
        sends: whether that code also sends items.
        counts: False if that code polls for items without arrays, or belongs to a simulator or to a loop's iterable.
        at: the monotonic time of the latest call.
    """

    place: str
    sends: bool
    counts: bool
    first_step: int
    last_step: int = 0
    at: float = 0.0


class Handovers:
    """The records of this process.

    Attributes:
        thread: the id of the thread that trains.
        taken: the script's calls of each queue and pipe.
        unread: the step of each future whose result the script has not asked for, unless its task only saves.
    """

    def __init__(self) -> None:
        self.thread = threading.main_thread().ident
        self.taken = weakref.WeakKeyDictionary[Any, Taken]()
        self.unread = weakref.WeakKeyDictionary[Any, int]()
        self._work: dict[object, Work] = {}
        self._steps: dict[str, tuple[int, bool]] = {}
        """For each name of work, the latest step that has handed some over, and whether the step before has too."""
        self._consumers = weakref.WeakKeyDictionary[Any, weakref.WeakSet[threading.Thread]]()
        """For each queue that the script fills, the threads that block in its ``get``."""
        self._room = MOST_WORK

    def unfinished(self, since: float) -> list[Work]:
        """Returns the unfinished work that was handed over after a monotonic time."""
        for key, work in self._work.copy().items():
            if work.is_done() and self._work.get(key) is work:
                self._work.pop(key, None)
        return [work for work in self._work.copy().values() if work.at >= since]

    def add(self, key: object, name: str, is_done: Callable[[], bool]) -> None:
        """Records work, in place of any earlier one with this key. Any thread may call it."""
        if len(self._work) >= self._room:
            self._room = max(MOST_WORK, 2 * len(self.unfinished(0.0)))
        if len(self._steps) >= MOST_WORK:
            self._steps.clear()
        step, is_of_each_step = self._steps.get(name, (-2, False))
        if step != STEPS.ended:
            is_of_each_step = step == STEPS.ended - 1
            self._steps[name] = STEPS.ended, is_of_each_step
        self._work[key] = Work(name, is_done, time.monotonic(), is_of_each_step)

    def forget(self) -> None:
        """Drops all records. A forked child has neither the threads nor the children of its parent."""
        self._work.clear()
        self.taken.clear()
        self.thread = threading.get_ident()

    # --- what the patches report, with the frame of the call -----------------------------------------------

    def note_task(self, caller: FrameType, task: object, result: Any, method: str) -> None:
        """Notes a pool's task. The given method of ``result`` says whether it is done."""
        while isinstance(task, functools.partial):
            task = task.func
        function = getattr(task, "__func__", task)
        if not _hands_over(caller) and not is_users_function(function):
            return
        name = str(getattr(function, "__name__", type(task).__name__))
        # The pool keeps the result alive until the task is done.
        is_done = functools.partial(_is_freed_or, weakref.ref(result), getattr(type(result), method))
        self.add(object(), f"the pool's task {name}()", is_done)
        if threads.is_of_script(caller) and not SAVING.search(f"{name} {caller.f_code.co_name}"):
            self.unread[result] = STEPS.ended

    def note_result(self, caller: FrameType, future: Future[Any]) -> None:
        """Notes that the result of a future has been asked for."""
        if threads.is_of_script(caller):
            self.unread.pop(future, None)

    def note_thread(self, caller: FrameType, thread: threading.Thread) -> None:
        """Notes a thread that has been started."""
        if _hands_over(caller):
            is_done = functools.partial(_is_freed_or, weakref.ref(thread), lambda found: not threads.is_at_task(found))
            self.add(object(), f"the thread that {_place(caller)} starts", is_done)

    def note_process(self, caller: FrameType, process: multiprocessing.process.BaseProcess) -> None:
        """Notes a child of ``multiprocessing``. A daemon serves the script, which never waits for its end."""
        if threads.is_of_script(caller) and not process.daemon and process.pid:
            self._add_child(caller, process.pid)

    def note_program(self, caller: FrameType, program: subprocess.Popen[Any]) -> None:
        """Notes a child of ``subprocess``."""
        words = program.args if isinstance(program.args, list | tuple) else str(program.args).split()
        if threads.is_of_script(caller) and not is_logger_command(list(map(str, words))):
            self._add_child(caller, program.pid)

    def note_write(self, path: str, is_closed: Callable[[], bool]) -> None:
        """Notes that the calling thread, which does not train, writes a file. A library's own files don't count."""
        if caller := next(filter(threads.is_of_script, threads.stack_of(threading.current_thread())), None):
            self.add(path, f"the thread that writes a file at {_place(caller)}", is_closed)

    def _add_child(self, caller: FrameType, pid: int) -> None:
        self.add(object(), f"the process that {_place(caller)} starts", functools.partial(_has_exited, pid))

    def note_put(self, caller: FrameType, channel: queue.Queue[Any]) -> None:
        """Notes an item for another thread, such as one that logs or saves."""
        if not threads.is_of_script(caller) or not isinstance(channel, Hashable):
            return
        if channel not in self._consumers:
            self._consumers[channel] = weakref.WeakSet(threads.waiting_for(channel))
        is_done = functools.partial(_is_freed_or, weakref.ref(channel), self._is_drained)
        self.add(id(channel), f"the queue that {_place(caller)} fills", is_done)

    def note_consumer(self, channel: Any) -> None:
        """Notes that the calling thread, which does not train, has blocked for an item."""
        if isinstance(channel, Hashable) and channel in self._consumers:
            self._consumers[channel].add(threading.current_thread())

    def _is_drained(self, channel: queue.Queue[Any]) -> bool:
        consumers = [thread for thread in self._consumers[channel].copy() if thread.is_alive()]
        return not consumers or (channel.empty() and not any(map(threads.is_busy, consumers)))

    def has_counted(self, channel: Any) -> bool:
        """Whether the script's calls show that ``channel`` may feed the loop."""
        taken = self.taken.get(channel) if isinstance(channel, Hashable) else None
        return taken is not None and taken.counts

    def note_get(self, caller: FrameType, channel: Any, item: Any, *, blocks: bool = True) -> None:
        """Notes that the thread that trains has taken an item."""
        # A library's iterator that the script advances is a prefetcher.
        is_input = threads.is_of_script(caller) or caller.f_code.co_name in ("__next__", "next")
        if not is_input or not isinstance(channel, Hashable):
            return
        if (taken := self.taken.get(channel)) is None:
            names = caller.f_code.co_names
            owner = caller.f_locals.get("self") if "self" in caller.f_code.co_varnames else None
            is_awaited = blocks and POLLING.isdisjoint(names)
            counts = (is_awaited or has_arrays(item)) and not kinds.is_environment(type(owner))
            taken = self.taken[channel] = Taken(_place(caller), not SENDING.isdisjoint(names), counts, STEPS.ended)
        taken.last_step = STEPS.ended
        taken.at = time.monotonic()


HANDOVERS = Handovers()


@functools.cache
def install() -> None:
    """Patches the standard library's pools, threads, processes and queues, once."""
    os.register_at_fork(after_in_child=HANDOVERS.forget)
    _patch_pool(ThreadPoolExecutor, "submit", "done")
    _patch_pool(ProcessPoolExecutor, "submit", "done")
    _patch_pool(multiprocessing.pool.Pool, "apply_async", "ready")
    _patch_method(Future, "result", HANDOVERS.note_result)
    _patch_method(threading.Thread, "start", HANDOVERS.note_thread)
    _patch_method(multiprocessing.process.BaseProcess, "start", HANDOVERS.note_process)
    _patch_method(subprocess.Popen, "__init__", HANDOVERS.note_program)
    _patch_method(queue.Queue, "put", HANDOVERS.note_put)
    _patch_receiving(multiprocessing.queues.SimpleQueue, "get")
    _patch_receiving(_ConnectionBase, "recv")
    _patch_get(queue.Queue)
    _patch_get(multiprocessing.queues.Queue)


def _patch_method(kind: type, name: str, note: Callable[[FrameType, Any], None]) -> None:
    original = getattr(kind, name)

    def noted(self: Any, /, *arguments: Any, **named: Any) -> Any:
        result = original(self, *arguments, **named)
        if _is_in_script():
            note(sys._getframe(1), self)
        return result

    patch(kind, name, noted)


def _patch_pool(kind: type, name: str, method_of_result: str) -> None:
    original = getattr(kind, name)

    def noted(self: Any, /, *arguments: Any, **named: Any) -> Any:
        result = original(self, *arguments, **named)
        if _is_in_script():
            task = arguments[0] if arguments else named.get("func")
            HANDOVERS.note_task(sys._getframe(1), task, result, method_of_result)
        return result

    patch(kind, name, noted)


def _patch_receiving(kind: type, name: str) -> None:
    original = getattr(kind, name)

    def receive(self: Any) -> Any:
        item = original(self)
        if _is_in_script():
            HANDOVERS.note_get(sys._getframe(1), self, item)
        return item

    patch(kind, name, receive)


def _patch_get(kind: Any) -> None:
    original = kind.get

    def get(self: Any, block: bool = True, timeout: float | None = None) -> Any:
        item = original(self, block, timeout)
        if block and threading.get_ident() != HANDOVERS.thread:
            HANDOVERS.note_consumer(self)
        elif _is_in_script():
            caller = sys._getframe(1)
            if caller.f_code.co_name == "get_nowait":
                caller = caller.f_back or caller
            HANDOVERS.note_get(caller, self, item, blocks=block)
        return item

    patch(kind, "get", get)


def has_arrays(item: Any, depth: int = 3) -> bool:
    """Whether an item is or contains a tensor or an array, other than a single number. A batch does."""
    if issubclass(type(item), torch.Tensor | np.ndarray):
        return bool(item.ndim)
    if not depth or type(item) in kinds.SCALARS or kinds.kind_of(item) is not kinds.Kind.OPEN:
        return False
    members = (each for part in kinds.container_kinds(type(item)) for each in _some_members(item, part))
    return not issubclass(type(item), kinds.TRAINING_CLASSES) and any(has_arrays(each, depth - 1) for each in members)


def _some_members(thing: Any, part: str) -> list[Any]:
    return list(itertools.islice(kinds.each_member(thing, part), MOST_FIELDS))


def _is_in_script() -> bool:
    return threading.get_ident() == HANDOVERS.thread and taking_passes() is None


def _hands_over(caller: FrameType) -> bool:
    is_of_seamark = str(caller.f_globals.get("__name__")).startswith("seamark.")
    return threads.is_of_script(caller) or (bool(SAVING.search(caller.f_code.co_name)) and not is_of_seamark)


def _place(frame: FrameType) -> str:
    return f"{_shown_file(frame.f_code.co_filename)}:{frame.f_lineno}"


@functools.cache
def _shown_file(file: str) -> str:
    return file.partition("-packages/")[2] or shown_path(file)


def _is_freed_or(reference: weakref.ref[Any], is_done: Callable[[Any], bool]) -> bool:
    thing = reference()
    return thing is None or is_done(thing)


def _has_exited(pid: int) -> bool:
    """Whether a child has ended. It is not reaped, because its exit code belongs to the script."""
    try:
        return stat_fields(f"/proc/{pid}/stat")[0] == "Z"
    except OSError:
        return True
