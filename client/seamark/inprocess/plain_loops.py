"""The default of ``--preload`` has this path, which commands and keepers of release 0.3.0 know too."""

from seamark._worker.unwrapped_loops import UnwrappedLoops

__all__ = ["UnwrappedLoops"]
