"""Seamark's one optimizer hook, which counts updates and passes them on to its listeners."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from time import perf_counter
from typing import Any

from torch.compiler import is_compiling
from torch.optim.optimizer import register_optimizer_step_pre_hook

from seamark._torch.hooks import (
    StepArguments,
    after_closure,
    call_own_pre_hooks,
    compiler_callback,
    keep_step_compiled,
    never_compiled,
)
from seamark._torch.whole_graphs import UncompiledHook
from seamark._worker.activity.steps import STEPS

Listener = Callable[[Any, bool], object]
"""Gets the optimizer at the start of its ``step``, and whether that step has a closure."""


class Updates:
    """The calls of ``optimizer.step()`` in this process.

    Attributes:
        count: the number of updates so far.
    """

    def __init__(self) -> None:
        self.count = 0
        self._latest: dict[int, int] = {}
        """The value of `count` after each optimizer's latest update, by the optimizer's id."""
        self._listeners: list[Listener] = []
        self._before_writes: list[weakref.WeakMethod[Callable[[Any], object]]] = []
        self._is_installed = self._breaks_graphs = False
        self._outside_compiler = UncompiledHook(lambda *given: self._before_compiled_step(*given))

    def install(self, *, in_compiled_code: bool) -> None:
        """Registers the hook once. With ``in_compiled_code``, it also sees compiled steps (`UncompiledHook`)."""
        self._breaks_graphs |= in_compiled_code
        if not self._is_installed:
            self._is_installed = True
            register_optimizer_step_pre_hook(self._before_step)

    def listen(self, listener: Listener, *, in_compiled_code: bool) -> None:
        """Calls ``listener`` at the start of every later update."""
        self.install(in_compiled_code=in_compiled_code)
        self.forget(listener)
        self._listeners = [*self._listeners, listener]

    def forget(self, listener: Listener) -> None:
        """Undoes `listen`. A listener may call it."""
        self._listeners = [each for each in self._listeners if each != listener]

    def call_before_write(self, method: Callable[[Any], object]) -> None:
        """Until `cancel`, calls ``method(optimizer)`` in each update, once the gradients are complete.

        If one compiled graph has both the backward pass and the update, the method precedes it, and gets None. The
        method's object is not kept alive.
        """
        self.cancel(method)
        self._before_writes.append(weakref.WeakMethod(method))

    def cancel(self, method: Callable[[Any], object]) -> None:
        """Undoes `call_before_write`."""
        self._before_writes = [each for each in self._before_writes if each() not in (None, method)]

    def has_updated(self, optimizer: Any, since: int) -> bool:
        """Returns whether ``optimizer`` has made an update after `count` had the value ``since``."""
        # A wrapper that delegates its hooks to an inner optimizer updates when that one does.
        return self._latest.get(id(getattr(optimizer.register_step_pre_hook, "__self__", optimizer)), 0) > since

    def note_replayed(self, optimizer: Any) -> None:
        """Runs Seamark's hooks for an update in a CUDA graph, whose replay calls none.

        During the capture they run twice, which is harmless.
        """
        self._before_step(optimizer, (optimizer,), {})
        call_own_pre_hooks(optimizer)

    def _before_compiled_step(self, optimizer: Any, *given: Any) -> StepArguments | None:
        keep_step_compiled(optimizer)
        return self._before_step(optimizer, *given)

    def _before_step(self, optimizer: Any, arguments: tuple[Any, ...], named: dict[str, Any]) -> StepArguments | None:
        # A counter in compiled code would have it compiled again for each step.
        if is_compiling() or compiler_callback():
            return self._outside_compiler(optimizer, arguments, named) if self._breaks_graphs else None
        self._latest[id(optimizer)] = self.count = self.count + 1
        has_closure = any(map(callable, (*arguments[1:], *named.values()))) if named or len(arguments) > 1 else False
        if not (STEPS.is_observed or self._before_writes):
            # Far from a snapshot, the listeners only count. Timing that would cost half as much again.
            for listener in self._listeners:
                listener(optimizer, has_closure)
            return None
        offset = STEPS.hook_seconds - perf_counter()
        for listener in self._listeners:
            listener(optimizer, has_closure)
        changed = after_closure(self._before_write, optimizer, arguments, named) if self._before_writes else None
        STEPS.hook_seconds = offset + perf_counter()
        return changed

    @never_compiled
    def _before_write(self, optimizer: Any) -> None:
        for reference in self._before_writes:
            if method := reference():
                method(None if self._outside_compiler.precedes_backward else optimizer)


UPDATES = Updates()
