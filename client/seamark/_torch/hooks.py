"""What hooks in a training step need of ``torch.compile`` and of autograd's engine."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

import torch

F = TypeVar("F", bound=Callable[..., Any])

# These are torch's own functions, because the compiler would trace a function around them.
never_compiled: Callable[[F], F] = torch._disable_dynamo
"""A decorator. Unlike ``torch.compiler.disable``, it does not import the compiler before the first call."""
after_backward = torch.autograd.Variable._execution_engine.queue_callback
"""Has a function called at the end of the running backward pass."""
backward_pass_id = torch._C._current_graph_task_id
"""Returns the number of the backward pass that this thread runs, or -1."""


def skip_frames_of(function: Callable[..., Any]) -> None:
    """Keeps the compiler out of this function, but not out of those that it calls. Faster than `never_compiled`."""
    torch._dynamo.eval_frame.skip_code(function.__code__)


def is_autograd_compiled() -> bool:
    """Whether backward passes are compiled together with their hooks."""
    return bool(torch._dynamo.config.compiled_autograd or torch._dynamo.compiled_autograd.compiled_autograd_enabled)
