"""Notices the script's next use of a model's weights, before it happens.

A hook or a function mode would change what torch computes or compiles. So this has Python report the few functions of
torch through which code reaches weights. A tensor that the script has put into a variable of its own is not seen.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import os
import sys
import threading
import weakref
from collections.abc import Callable, Container, Iterator
from types import CodeType, FrameType

import torch
from torch import nn

from seamark._torch.modules import own_buffers, own_parameters

_GET_ATTRIBUTE = nn.Module.__getattr__.__code__
_PICKLE = nn.Module.__getstate__.__code__
_OF_MODULES = (
    _GET_ATTRIBUTE,
    _PICKLE,
    nn.Module._wrapped_call_impl.__code__,
    nn.Module._named_members.__code__,
    nn.Module._save_to_state_dict.__code__,
)
_OF_OPTIMIZERS = inspect.unwrap(torch.optim.Optimizer.state_dict).__code__
_FREE_TOOLS = (4, 3)
"""The ids in ``sys.monitoring`` that are not reserved for debuggers, coverage, profilers and optimizers."""


class WeightWatch:
    """Calls a function once, in the thread that is about to use the weights. A process watches for one at a time."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        """Makes `stop` wait for a function that another thread has called."""
        self._codes: list[CodeType] = []
        self._layers: Container[int] = ()
        self._on_use: weakref.WeakMethod[Callable[[], None]] | None = None
        self._process = 0

    def start(self, on_use: Callable[[], None], layers: Container[int] | None, *, optimizers: bool = False) -> None:
        """Calls the method ``on_use`` at the next use, or at once if other tools leave no way to see that.

        Args:
            on_use: is not kept alive.
            layers: the ids of the modules whose weights count, or None if none do.
            optimizers: whether the ``state_dict`` of an optimizer counts too.
        """
        self.stop()
        if (tool := self._tool) is None:
            on_use()
            return
        self._on_use = weakref.WeakMethod(on_use)
        self._layers = layers or ()
        self._process = os.getpid()
        self._codes = [] if layers is None else [*_OF_MODULES, *_entries_of_compiled_code()]
        self._codes += [_OF_OPTIMIZERS] if optimizers else []
        for code in self._codes:
            sys.monitoring.set_local_events(tool, code, sys.monitoring.events.PY_START)

    def stop(self) -> None:
        """Ends the watch, if there is one."""
        if self._on_use is None:
            return
        with self._lock:
            self._disarm()
            self._on_use = None

    def _disarm(self) -> None:
        while self._codes and self._tool is not None:
            sys.monitoring.set_local_events(self._tool, self._codes.pop(), 0)

    @functools.cached_property
    def _tool(self) -> int | None:
        tool = next((each for each in _FREE_TOOLS if sys.monitoring.get_tool(each) is None), None)
        if tool is not None:
            sys.monitoring.use_tool_id(tool, "seamark")
            sys.monitoring.register_callback(tool, sys.monitoring.events.PY_START, self._function_starts)
        return tool

    def _function_starts(self, code: CodeType, _: int) -> None:
        if os.getpid() != self._process:
            # A loader's worker has inherited the watch.
            self._disarm()
            return
        if not self._is_use(code, sys._getframe(1)):
            return
        with self._lock:
            on_use = self._on_use() if self._on_use and self._codes else None
            self._disarm()
            if on_use:
                on_use()

    def _is_use(self, code: CodeType, frame: FrameType) -> bool:
        if code in _OF_MODULES:
            layer = frame.f_locals["self"]
            if id(layer) not in self._layers:
                return False
            name = frame.f_locals.get("name")
            if code is _GET_ATTRIBUTE and name not in own_parameters(layer) and name not in own_buffers(layer):
                return False
        # Seamark wraps torch.save, which pickles the script's model.
        return code is _PICKLE or not _is_called_by_seamark(frame)


WATCH = WeightWatch()


@contextlib.contextmanager
def outside_of_transforms() -> Iterator[None]:
    """Makes plain tensors in the block, even if the script is in inference mode or in a transform such as ``vmap``."""
    with torch._C._DisableFuncTorch(), torch.inference_mode(False), torch.no_grad():
        yield


def _is_called_by_seamark(frame: FrameType | None) -> bool:
    while frame and _package_of(frame) == "torch":
        frame = frame.f_back
    return frame is not None and _package_of(frame) == "seamark"


def _package_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]


def _entries_of_compiled_code() -> list[CodeType]:
    """Returns the wrapper that ``torch.compile`` puts around a function, whose graph reads weights directly."""
    if (module := sys.modules.get("torch._dynamo.eval_frame")) is None:
        return []
    constants = module._TorchDynamoContext.__call__.__code__.co_consts
    return [each for each in constants if isinstance(each, CodeType) and each.co_name in ("compile_wrapper", "_fn")]
