"""Finds the queues, lists and pipes through which a thread or a program feeds the loop.

``handovers`` sees the calls of the queues that are written in Python. For all others, this module compares what the
loop's code names with what the code of the script's other threads names. It works only when a snapshot is taken.
"""

from __future__ import annotations

import gc
import io
import os
import queue
import stat
import subprocess
import sys
import threading
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any

from seamark._state.census import rule, threads
from seamark._state.census.handovers import HANDOVERS, POLLING, has_arrays
from seamark._state.census.rule import SETUP, CensusFinding, Traffic
from seamark._state.census.uses import UsedObject, Uses, variables_in
from seamark._state.variables import leave_out
from seamark._state.variables.baseline import Baseline, shown
from seamark._worker.activity.steps import STEPS

QUEUES = (queue.Queue, queue.SimpleQueue)
PIPES = (io.BufferedReader, io.BufferedWriter, io.TextIOWrapper, io.FileIO)
ADDING = frozenset({"put", "put_nowait", "append", "appendleft", "extend", "insert"})
TAKING = frozenset({"get", "get_nowait"})
MOST_ITEMS = 4
"""The number of a container's items that are looked at."""


class ScriptThread:
    """What another thread that runs the script's code does with queues and lists."""

    def __init__(self, thread: threading.Thread) -> None:
        self.thread = thread
        self._frames = list(filter(threads.is_of_script, threads.stack_of(thread)))
        self._uses = Uses(self._frames)

    def takes_from(self, channel: Any) -> bool:
        """Whether ``channel`` is a queue whose items this thread takes."""
        return issubclass(type(channel), QUEUES) and bool(TAKING & self._uses.attributes_of(channel))

    def fills(self, channel: Any) -> bool:
        """Whether it adds to ``channel`` of its own accord, and not in answer to the items of a queue."""
        adds = bool(ADDING & self._uses.attributes_of(channel))
        return adds and not any(self.takes_from(used.thing) for used in self._uses.objects.values())

    def holds_arrays(self) -> bool:
        """Whether one of its local variables has a tensor or an array."""
        return any(has_arrays(value) for frame in self._frames for value in variables_in(frame).values())


class Feeds:
    """Finds what feeds one loop. Create it when the loop starts."""

    def __init__(self, baseline: Baseline) -> None:
        self._baseline = baseline
        self._old_threads = weakref.WeakSet(threading.enumerate())
        self._old_queues = [node for node, _ in baseline.things(QUEUES)]
        self._stocked = {node for node in self._old_queues if _items_in(node.get())}
        self._first_steps: dict[str, tuple[int, int]] = {}
        """By the name of a channel that the loop has made, its id and the step at which a census has first seen it."""
        self._first_takers: dict[int, weakref.ref[object]] = {}

    def findings(self, taker_of: Callable[[Any], object]) -> Iterator[CensusFinding]:
        """Yields the feeds whose positions no resume restores. Call it in the thread that trains."""
        current = threading.current_thread()
        others = [ScriptThread(thread) for thread in threading.enumerate() if thread is not current]
        used = Uses(threads.stack_of(current), in_loops=True).objects
        for old in self._old_queues:
            if taker_of(old.get()) is not None:
                used.setdefault(id(old.get()), UsedObject(old.get(), shown(old.path)))
        sends = any(_is_pipe(each.thing) and each.thing.writable() for each in used.values())
        for each in used.values():
            node = self._baseline.node_of(each.thing)
            # What a dataset reads is a part of its loader's position.
            if (node and node.is_data_set) or leave_out.left_out().covers(each.name):
                continue
            if issubclass(type(each.thing), (*QUEUES, list, deque)):
                yield from self._of_channel(each, others, taker_of)
            elif _is_pipe(each.thing) and not sends:
                yield from self._of_pipe(each, taker_of)

    def _of_channel(
        self, used: UsedObject, others: list[ScriptThread], taker_of: Callable[[Any], object]
    ) -> Iterator[CensusFinding]:
        channel = used.thing
        is_queue = issubclass(type(channel), QUEUES)
        fillers = [each for each in others if each.fills(channel)]
        if not is_queue and not fillers:
            return
        if any(each.takes_from(channel) for each in others) or HANDOVERS.has_counted(channel):
            return
        items = _items_in(channel)
        blocks = "get" in used.attributes and POLLING.isdisjoint(used.attributes)
        traffic = Traffic(
            has_filler=bool(fillers),
            has_items=any(item is not None for item in items),
            has_arrays=any(map(has_arrays, items)) if items else any(each.holds_arrays() for each in fillers),
            is_awaited=type(channel) is queue.SimpleQueue and blocks,
        )
        node = self._baseline.node_of(channel)
        is_of_setup = node in self._stocked or any(each.thread in self._old_threads for each in fillers)
        if self._is_read_again(channel, taker_of(channel), is_of_setup=is_of_setup) or not rule.is_feed(traffic):
            return
        since = SETUP if node else self._first_step(used)
        yield CensusFinding(f"the items that reach the loop through {used.name}", since)

    def _of_pipe(self, used: UsedObject, taker_of: Callable[[Any], object]) -> Iterator[CensusFinding]:
        outputs = (vars(child).get("stdout") for _, child in self._baseline.things(subprocess.Popen))
        is_of_setup = bool(self._baseline.node_of(used.thing)) or any(pipe is used.thing for pipe in outputs)
        if not self._is_read_again(used.thing, taker_of(used.thing), is_of_setup=is_of_setup):
            yield CensusFinding(f"the position in {used.name}", SETUP if is_of_setup else self._first_step(used))

    def _is_read_again(self, channel: Any, taker: object, *, is_of_setup: bool) -> bool:
        """Whether a resume takes all items again, because they have all gone to the present ``taker``."""
        if taker is None:
            return False
        return not is_of_setup or self._first_takers.setdefault(id(channel), weakref.ref(taker))() is taker

    def _first_step(self, used: UsedObject) -> int:
        number, step = self._first_steps.get(used.name, (0, 0))
        if number != id(used.thing):
            step = STEPS.ended
            self._first_steps[used.name] = id(used.thing), step
        return step


def _items_in(channel: Any) -> list[Any]:
    """Returns some items of a queue or a list, which another thread may be changing."""
    if issubclass(type(channel), queue.Queue):
        channel = vars(channel).get("queue", ())
    # This is the only way into a SimpleQueue, and it is atomic.
    items = [item for item in gc.get_referents(channel) if item is not type(channel)]
    if sys.version_info < (3, 13) and type(channel) is queue.SimpleQueue:
        items = [item for item in items[0] if item is not None]
    return items[:MOST_ITEMS]


def _is_pipe(thing: Any) -> bool:
    """Whether ``thing`` is an open pipe, other than the standard streams."""
    try:
        return type(thing) in PIPES and thing.fileno() > 2 and stat.S_ISFIFO(os.fstat(thing.fileno()).st_mode)
    except (OSError, ValueError):  # it is closed, or in memory
        return False
