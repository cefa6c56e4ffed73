"""Measures how long a rank computes in a step: the time between two steps of an optimizer, without its waits.

All ranks of a job need the same time for a step, because the fast ones wait for the slow one. So the waits are timed,
with CUDA events if the rank uses a GPU. Nothing here waits for the GPU: events are read some steps later. The results
go to the progress page, and the coordinator compares them (``seamarkd.coordinator.model.training.pace``).

Steps are measured rarely, except in a burst at the start and after each change of the step time.
"""

from __future__ import annotations

import functools
import math
import re
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from statistics import median
from typing import Any

import torch
import torch.distributed as dist
from torch.autograd.graph import get_gradient_edge

from seamark._torch import gpu
from seamark._torch.background import Background
from seamark._torch.distributed import DDP_BROADCAST
from seamark._torch.hooks import after_backward, backward_pass_id, is_autograd_compiled, never_compiled, skip_frames_of
from seamark._worker.activity.progress import ProgressPage

SHARE = 0.0015
"""The maximum fraction of time spent on measuring. Steps are sampled to stay below it."""
MARK_SECONDS = 15e-6
"""The cost in seconds of creating, recording and reading a CUDA event."""
LEAST_INTERVAL = 0.5
"""The minimum seconds between the starts of two measured steps in a burst.

Measuring adds up to a millisecond to a step on a slow CPU. At this rate, the page can hold all measurements since the
agent's last poll.
"""
CALM_INTERVAL = 30.0
"""The minimum seconds between the starts of two measured steps outside of a burst."""
BURST = 20
"""The number of measured steps in a burst. The coordinator judges by the last ten, and compares with earlier ones."""
WINDOW = 1.0
"""The minimum seconds over which the time between updates is averaged. A window has whole steps."""
CHANGE, CHANGED_WINDOWS = 1.1, 5
"""A burst begins when this many windows in a row are slower than usual by this factor, or faster.

An evaluation or a snapshot prolongs only one window.
"""
MOST_MARKS = 4_000
"""The maximum number of timestamps per step. A step with more, such as one with an evaluation, is discarded."""
MOST_UNREAD = 4
_COLLECTIVE = re.compile(r"_?(all_?(reduce|gather|to)|reduce|broadcast|gather|scatter|barrier)")


class TimedStep:
    """The timestamps or CUDA events of one step: its start, the start and end of each wait, and its end."""

    def __init__(self, device: int | None) -> None:
        self.stream: Any = None if device is None else torch.cuda.current_stream(device)
        self.thread = threading.get_ident()
        self.began = time.monotonic()
        self.marks: list[Any] = []
        self.waits = 0
        """The nesting depth of the waits in progress."""
        self.is_invalid = False
        self.hooks: list[Any] = []
        self.mark()

    def mark(self) -> None:
        count = len(self.marks)
        if count < MOST_MARKS and self.stream is None:
            self.marks.append(time.perf_counter())
        elif count < MOST_MARKS:
            with suppress(RuntimeError):  # The script finds an error of the GPU by itself.
                if not torch.cuda.is_current_stream_capturing():
                    self.marks.append(self.stream.record_event(torch.cuda.Event(enable_timing=True)))
        self.is_invalid |= len(self.marks) == count

    def begin_wait(self) -> None:
        self.waits += 1
        if self.waits == 1:
            self.mark()

    def end_wait(self) -> None:
        self.waits -= 1
        if self.waits == 0:
            self.mark()

    @property
    def is_readable(self) -> bool:
        return self.stream is None or bool(self.marks[-1].query())

    def seconds(self) -> tuple[float, float]:
        """How long the step took, and how much of that the rank computed."""
        first = self.marks[0]
        times = self.marks if self.stream is None else [0.0, *(first.elapsed_time(at) / 1e3 for at in self.marks[1:])]
        return times[-1] - times[0], sum(times[1::2]) - sum(times[::2])


class Bursts:
    """Decides how often steps are measured.

    A straggler slows down the steps of all ranks, so they all begin a burst without talking to each other. They also do
    so when it recovers, because the coordinator would otherwise go on suspecting its host.
    """

    def __init__(self) -> None:
        self._left = BURST
        self._paces: deque[float] = deque(maxlen=CHANGED_WINDOWS)
        self._usual = 0.0

    def add_window(self, pace: float) -> None:
        """Notes the mean seconds between the updates of a window, which may begin a burst."""
        self._paces.append(pace)
        # A change in the second half of a burst gets too few measurements, and so needs another burst.
        if self._left > BURST // 2:
            self._usual = median(self._paces)
        elif not self._left and (min(self._paces) > CHANGE * self._usual or CHANGE * max(self._paces) < self._usual):
            self._left = BURST

    def add_measurement(self) -> None:
        """Counts a measured step."""
        self._left = max(self._left - 1, 0)

    @property
    def interval(self) -> float:
        """The minimum seconds between the starts of the latest measured step and the next."""
        return LEAST_INTERVAL if self._left else CALM_INTERVAL


class ComputeTimer:
    """Times the steps of one process."""

    def __init__(self, page: ProgressPage) -> None:
        self._page = page
        self.step: TimedStep | None = None
        """The present step, if it is measured."""
        self._unread: deque[TimedStep] = deque()
        self._bursts = Bursts()
        self._began = -math.inf
        """When the latest measured step began."""
        self._pause = 0.0
        """The seconds after `_began` in which another measurement would exceed `SHARE`."""
        self._wake_at = 0.0
        """Until this time, updates are only counted."""
        self._window_began = 0.0
        self._updates = 0
        """The number of updates in the present window."""
        self._first: int | None = None
        """The id of the optimizer whose update is the boundary between two training steps."""
        self._others: set[int] = set()
        """The ids of the other optimizers that have stepped since the last boundary. A GAN has one."""
        self._places = [(0, 0), (-1, -1)]
        self._methods: list[_TimedMethod] = []

    def before_update(self, optimizer: Any, has_closure: bool = False) -> None:
        """Ends or starts a measurement at a step boundary. Call it at the start of every ``optimizer.step()``."""
        self._updates += 1
        if time.monotonic() < self._wake_at:
            return
        if self._first in (None, id(optimizer)) or id(optimizer) in self._others:
            self._at_boundary(optimizer)
        else:
            self._others.add(id(optimizer))

    def forget(self) -> None:
        """Drops the steps that a fault may have interrupted, and begins a burst, as the replaced ranks do."""
        self._close()
        self._unread.clear()
        self._bursts = Bursts()
        self._first = None
        self._wake_at = 0.0

    @property
    def _next_at(self) -> float:
        return self._began + max(self._bursts.interval, self._pause)

    def _at_boundary(self, optimizer: Any) -> None:
        now = time.monotonic()
        if self._first is None or now >= self._window_began + WINDOW:
            if self._first is not None:
                self._bursts.add_window((now - self._window_began) / self._updates)
            self._window_began, self._updates = now, 0
        self._first = id(optimizer)
        self._others.clear()
        next_at = self._next_at
        if self.step or self._unread or now >= next_at:
            with suppress(Exception):  # A measurement never ends a training.
                self._end_and_begin(optimizer)
            next_at = self._next_at
        self._wake_at = 0.0 if self.step else min(next_at, self._window_began + WINDOW)

    def _close(self) -> TimedStep | None:
        step, self.step = self.step, None
        for hook in step.hooks if step else ():
            hook.remove()
        for method in self._methods if step else ():
            method.uninstall()
        return step

    @never_compiled
    def _end_and_begin(self, optimizer: Any) -> None:
        self._methods = self._methods or [_TimedMethod(self, *place) for place in _waiting_methods()]
        if step := self._close():
            self._began, self._pause = step.began, len(step.marks) * MARK_SECONDS / SHARE
            step.mark()
            if not step.is_invalid and not step.waits:
                self._unread.append(step)
                self._bursts.add_measurement()
        # While a CUDA graph is captured, asking for an event is an error.
        if gpu.is_used() and torch.cuda.is_current_stream_capturing():
            return
        while self._unread and self._unread[0].is_readable:
            self._page.add_step_time(*self._unread.popleft().seconds())
        if time.monotonic() >= self._next_at and len(self._unread) < MOST_UNREAD:
            for method in self._methods:
                method.install()
            self.step = TimedStep(gpu.own())
            nodes = _gradient_nodes(optimizer, self._places)
            self.step.hooks = [node.register_prehook(self._time_end_of_backward) for node in nodes]

    @never_compiled
    def timed(self, step: TimedStep, method: Callable[..., Any], *arguments: Any, **named: Any) -> Any:
        step.begin_wait()
        result = method(*arguments, **named)
        # After an exception the wait stays open, so that the step does not count.
        step.end_wait()
        return result

    @never_compiled
    def _time_end_of_backward(self, _: object) -> None:
        """Times the end-of-backward callbacks as a wait.

        DDP waits for the gradient all-reduce in a callback that it queues after this hook's.
        """
        if self.step:
            after_backward(functools.partial(self._mark_callbacks, self.step, is_before=True))

    @never_compiled
    def _mark_callbacks(self, step: TimedStep, *, is_before: bool) -> None:
        if is_before:
            step.begin_wait()
            after_backward(functools.partial(self._mark_callbacks, step, is_before=False))
        else:
            step.end_wait()


class _TimedMethod:
    """A descriptor that times a method as a wait. It is installed only during measured steps."""

    def __init__(self, timer: ComputeTimer, owner: type, name: str) -> None:
        self._timer, self._owner, self._name, self._method = timer, owner, name, vars(owner)[name]
        # For a method in C++, __get__ without an instance would return a function that no longer binds.
        self._unbound = getattr(owner, name)
        # torch.compile would take a call of __get__ for a part of the model.
        skip_frames_of(_TimedMethod.__get__)

    def install(self) -> None:
        """Replaces the method, unless a library has replaced it since."""
        if vars(self._owner).get(self._name) is self._method:
            setattr(self._owner, self._name, self)

    def uninstall(self) -> None:
        """Restores the method. That of DDP stays replaced, because torch.compile would compile the model again."""
        if vars(self._owner).get(self._name) is self and self._name != DDP_BROADCAST:
            setattr(self._owner, self._name, self._method)

    def __get__(self, instance: Any, kind: type | None = None) -> Any:
        # torch.compile traces this with the forward pass of DDP, and would compile that again for a measured step.
        if torch.compiler.is_compiling():
            return self._method.__get__(instance, kind)
        if instance is None:
            return self._unbound
        method, step = self._method.__get__(instance, kind), self._timer.step
        # For a subclass in Python, torch's C++ would take any other function for an override, and call it without end.
        if step is None or step.is_invalid or type(instance) is not self._owner:
            return method
        # On a GPU, another thread runs the backward pass.
        trains = threading.get_ident() == step.thread or backward_pass_id() >= 0
        if not trains or (self._owner is torch.cuda.Stream and instance != step.stream):
            return method
        timed: Any = functools.partial(self._timer.timed, step, method)
        # DeepSpeed's ZeRO 3 asks a method for its name. torch.compile would trace a call of functools.wraps.
        timed.__name__, timed.__qualname__ = getattr(method, "__name__", ""), getattr(method, "__qualname__", "")
        return timed


def _waiting_methods() -> Iterator[tuple[type, str]]:
    """The methods in which a rank waits for others, or lets its GPU wait."""
    methods: list[tuple[type, str]] = [
        (torch.cuda.Stream, "wait_event"),  # FSDP and DeepSpeed communicate in other streams
        (torch.nn.parallel.DistributedDataParallel, DDP_BROADCAST),
        (Background, "result"),  # the ranks vote on each snapshot
        (Background, "ends_within"),
    ]
    if dist.is_available():
        # NCCL runs a collective without async_op in the caller's stream, and there is no Work to wait for.
        methods += [(dist.ProcessGroup, name) for name in vars(dist.ProcessGroup) if _COLLECTIVE.match(name)]
        methods.append((dist.Work, "wait"))
    return ((owner, name) for owner, name in methods if name in vars(owner))


def _gradient_nodes(optimizer: Any, places: list[tuple[int, int]]) -> list[Any]:
    """Autograd's nodes for the first and the last parameter. They outlive this call only if DDP holds them.

    Activation checkpointing may run several backward passes in one, and DDP waits in that of the first layer.
    ``places`` remembers the group and index of the two, so that frozen parameters are passed only once.
    """
    # Compiled autograd would compile the hooks, again for each step.
    if is_autograd_compiled():
        return []
    groups = [group["params"] for group in optimizer.param_groups]
    nodes = []
    if not all(
        at < len(groups) and max(index, 0) < len(groups[at]) and groups[at][index].grad is not None
        for at, index in places
    ):
        found = [
            (at, index) for at, group in enumerate(groups) for index, each in enumerate(group) if each.grad is not None
        ]
        if not found:
            return []
        places[:] = found[0], found[-1]
    for at, index in places:
        if type(parameter := groups[at][index]) is torch.nn.Parameter:
            with suppress(RuntimeError, AssertionError, AttributeError), torch.enable_grad():  # as in inference mode
                nodes.append(get_gradient_edge(parameter).node)
    return nodes
