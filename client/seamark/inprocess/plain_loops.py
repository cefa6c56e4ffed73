"""Keeps the module path used by the default of ``--preload``, which commands and fork servers of 0.3.0 also use."""

from seamark._worker.calls.unwrapped_loops import UnwrappedLoops

__all__ = ["UnwrappedLoops"]
