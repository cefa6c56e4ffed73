"""Access to the ``torch.compile`` and autograd engine internals that Seamark's training hooks need."""

from __future__ import annotations

import contextlib
import functools
import inspect
import sys
import traceback
import weakref
from collections.abc import Callable
from typing import Any, ClassVar, Protocol

import torch
from torch.compiler import is_dynamo_compiling

from seamark._base.patching import replaced
from seamark._torch.frame_callback import callback_getter
from seamark._torch.whole_graphs import forbids_graph_breaks

StepArguments = tuple[tuple[Any, ...], dict[str, Any]]
"""The positional and keyword arguments of ``optimizer.step``, beginning with the optimizer."""


class Decorator(Protocol):
    """A decorator that keeps the signature of its function."""

    def __call__[F: Callable[..., Any]](self, function: F, /) -> F: ...


# These are torch's own functions, because the compiler would trace a function around them.
never_compiled: Decorator = torch._disable_dynamo
"""A decorator like ``torch.compiler.disable`` that does not import the compiler before the first call."""
after_backward = torch.autograd.Variable._execution_engine.queue_callback
"""Queues a callback to run at the end of the current backward pass."""
backward_pass_id = torch._C._current_graph_task_id
"""Returns the number of the backward pass that this thread runs, or -1."""
autograd_nodes: Callable[[], int] = torch._C._autograd._get_sequence_nr
"""Returns how many nodes of autograd this thread has made. Each forward pass with gradients adds some."""
compiler_callback: Callable[[], Any] = callback_getter()
"""Returns a truthy value inside a ``torch.compile`` function, including the parts that are not traced."""


@never_compiled
def _call_outside_compiler(function: Callable[[Any], object], argument: Any) -> None:
    """Calls ``function`` outside the compiler. Decorating each hook instead would slow down recorded steps."""
    function(argument)


def is_inferring_shapes() -> bool:
    """Whether a pipeline's last stage is trying its loss function, as it does in the first step of each process."""
    if "torch.distributed.pipelining" not in sys.modules:
        return False
    callers = (frame.f_code.co_name for frame, _ in traceback.walk_stack(sys._getframe()))
    return "_backward_metadata_inference" in callers


class BackwardHook:
    """Calls ``function`` with the root tensors before each ``backward`` or ``autograd.grad``, while `is_enabled`.

    The public functions stay as they are, because the compiler and tensor subclasses recognize them by their identity.
    The function behind them is replaced only while there is a hook.

    Args:
        only_losses: leaves out ``autograd.grad``, but includes a ``backward`` at a graph break in a compiled function.
            ``function`` then runs outside of the compiler.
    """

    _hooks: ClassVar[tuple[BackwardHook, ...]] = ()
    _installed: ClassVar[tuple[Callable[..., Any], contextlib.ExitStack] | None] = None

    def __init__(self, function: Callable[[Any], object], *, only_losses: bool = False) -> None:
        self.is_enabled, self._only_losses = True, only_losses
        self._function = functools.partial(_call_outside_compiler, function) if only_losses else function
        BackwardHook._hooks += (self,)
        if BackwardHook._installed is None:
            BackwardHook._install()
        if BackwardHook._installed and "torch._dynamo.eval_frame" in sys.modules:
            skip_frames_of(BackwardHook._installed[0])

    @classmethod
    def _install(cls) -> None:
        run, undo = torch.autograd._engine_run_backward, contextlib.ExitStack()

        @functools.wraps(run)
        def run_backward(outputs: Any, *more: Any, **named: Any) -> Any:
            for hook in () if is_dynamo_compiling() else cls._hooks:
                if hook.is_enabled and not torch.compiler.is_compiling() and backward_pass_id() < 0:
                    is_wanted = named.get("accumulate_grad") if hook._only_losses else not compiler_callback()
                    if is_wanted:
                        hook._function(outputs)
            return run(outputs, *more, **named)

        # The original stays in the module that defines it, where pickle would find another object.
        run_backward.__module__ = "torch.autograd"
        undo.enter_context(replaced(torch.autograd, _engine_run_backward=run_backward))
        cls._installed = run_backward, undo

    def remove(self) -> None:
        """Removes this hook. The last one restores torch's function, unless a library has replaced it since."""
        BackwardHook._hooks = tuple(hook for hook in BackwardHook._hooks if hook is not self)
        installed = BackwardHook._installed
        if installed and not BackwardHook._hooks and torch.autograd._engine_run_backward is installed[0]:
            BackwardHook._installed = None
            installed[1].close()


def enable_step_hooks(optimizer: Any) -> None:
    """Lets an optimizer that was made without its constructor call hooks. Accelerate's wrapper has none."""
    if "_optimizer_step_pre_hooks" in vars(optimizer):
        optimizer._patch_step_function()


def mark_as_scheduled(optimizer: Any) -> None:
    """Recreates an LR scheduler's ``step`` wrapper on a restored optimizer. Without it, the scheduler warns."""
    own = weakref.ref(optimizer)

    def step(*arguments: Any, **named: Any) -> Any:
        found: Any = own()
        found._opt_called = True
        return type(found).step(found, *arguments, **named)

    vars(step)["_wrapped_by_lr_sched"] = True
    vars(optimizer).setdefault("step", step)


def before_each_update(optimizer: Any, function: Callable[[Any], object]) -> Any:
    """Registers a hook that calls ``function(optimizer)`` once the gradients are complete. Returns its handle."""
    uncompiled = never_compiled(function)
    outside_compiler: Callable[..., StepArguments | None] = never_compiled(
        lambda *given: after_closure(uncompiled, *given)
    )

    def hook(*given: Any) -> StepArguments | None:
        # A function that changes the gradients has to be a part of a whole graph, whose inputs they are.
        return after_closure(function, *given) if forbids_graph_breaks() else outside_compiler(*given)

    return optimizer.register_step_pre_hook(hook)


def after_closure(
    function: Callable[[Any], object], optimizer: Any, arguments: tuple[Any, ...], named: dict[str, Any]
) -> StepArguments | None:
    """Calls ``function(optimizer)`` from a step's pre-hook, or returns arguments whose closure does so at its end."""

    def extended(closure: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(closure)
        def then_function(*given: Any, **given_by_name: Any) -> Any:
            loss = closure(*given, **given_by_name)
            function(optimizer)
            return loss

        return then_function

    # Lightning makes the forward and backward pass in a closure, inside of the optimizer's step.
    if callable(named.get("closure")):
        return arguments, {**named, "closure": extended(named["closure"])}
    if len(arguments) > 1 and callable(arguments[1]) and not isinstance(arguments[1], torch.nn.Module):
        return (arguments[0], extended(arguments[1]), *arguments[2:]), named
    function(optimizer)
    return None


def call_own_pre_hooks(optimizer: Any) -> None:
    """Runs the hooks of `before_each_update` for a step that a CUDA graph replays. Other hooks are in the graph."""
    for hook in list(optimizer._optimizer_step_pre_hooks.values()):
        if getattr(hook, "__module__", "").startswith("seamark."):
            hook(optimizer, (optimizer,), {})


def skip_frames_of(function: Callable[..., Any]) -> None:
    """Keeps the compiler out of this function, but not out of those that it calls. Faster than `never_compiled`."""
    torch._dynamo.eval_frame.skip_code(function.__code__)


def keep_step_compiled(optimizer: Any) -> None:
    """Has the compiler take an optimizer's ``step``, although a hook has broken the graph before it.

    The step then is a frame of its own, which the compiler would skip if it names neither torch nor a tensor.
    """
    if code := getattr(inspect.unwrap(type(optimizer).step), "__code__", None):
        torch._dynamo.convert_frame.always_optimize_code_objects[code] = True


def is_autograd_compiled() -> bool:
    """Whether backward passes are compiled together with their hooks."""
    return bool(torch._dynamo.config.compiled_autograd or torch._dynamo.compiled_autograd.compiled_autograd_enabled)
