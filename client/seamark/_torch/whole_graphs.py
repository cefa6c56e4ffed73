"""Optimizer hooks for a step that is compiled with ``fullgraph=True``, where a graph break is an error.

Such a hook adds nothing to the graph. It runs before or after each call of the compiled graph instead.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any

import torch
from torch.compiler import is_dynamo_compiling


def forbids_graph_breaks() -> bool:
    """Whether the compiler traces the caller into a graph that must not break."""
    return is_dynamo_compiling() and _is_whole_graph()


def _is_whole_graph() -> bool:
    tracer = torch._dynamo.symbolic_convert.InstructionTranslator.current_tx()
    errors_on_break = getattr(torch._dynamo.utils, "_get_error_on_graph_break", bool)
    return bool(tracer.one_graph or errors_on_break())


# ``torch.compiler.assume_constant_result`` does the same, but imports the compiler.
vars(_is_whole_graph)["_dynamo_marked_constant"] = True


class UncompiledHook:
    """A hook of ``optimizer.step`` that runs outside of the compiler, through a graph break where that is allowed.

    Args:
        function: gets the optimizer, and the positional and keyword arguments of its step.
        is_post_hook: ``function`` follows a whole graph. Otherwise it precedes it, and can't change the arguments.

    Attributes:
        precedes_backward: whether ``function`` is running ahead of a graph that has yet to compute the gradients.
    """

    def __init__(self, function: Callable[..., Any], *, is_post_hook: bool = False) -> None:
        self._function = torch._disable_dynamo(function)
        self._is_post_hook = is_post_hook
        self.precedes_backward = False

    def __call__(self, optimizer: Any, arguments: tuple[Any, ...], named: dict[str, Any]) -> Any:
        if not forbids_graph_breaks():
            return self._function(optimizer, arguments, named)
        from torch._dynamo.comptime import comptime

        # The compiler guards on this identity, so the graph serves no other optimizer.
        id(optimizer)
        comptime(_attach_to_graph)
        return None

    def around(self, graph: Callable[..., Any], optimizer: Any, *, has_backward: bool) -> Callable[..., Any]:
        """Returns a function that runs this hook and a compiled graph. It does not keep the optimizer alive."""
        reference = weakref.ref(optimizer)

        def call_hook() -> None:
            self.precedes_backward = has_backward and not self._is_post_hook
            try:
                if (found := reference()) is not None:
                    self._function(found, (found,), {})
            finally:
                self.precedes_backward = False

        def run(*inputs: Any) -> Any:
            if not self._is_post_hook:
                call_hook()
            outputs = graph(*inputs)
            if self._is_post_hook:
                call_hook()
            return outputs

        return run


def _attach_to_graph(context: Any) -> None:
    """Runs while the compiler traces a call of an `UncompiledHook`, and has that hook wrap the graph's code."""
    tracer = context._i_will_not_complain_if_bc_breaks_InstructionTranslator()
    hook = tracer.symbolic_locals["self"].realize().value
    optimizer = tracer.symbolic_locals["optimizer"].realize().value
    compile_graph = tracer.output.call_user_compiler

    def compile_with_hook(module: Any, *given: Any, **named: Any) -> Any:
        has_backward = any(node.target is torch.autograd.grad for node in module.graph.nodes)
        return hook.around(compile_graph(module, *given, **named), optimizer, has_backward=has_backward)

    tracer.output.call_user_compiler = compile_with_hook
