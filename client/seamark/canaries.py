"""Compatibility alias for ``worker_page``, which running 0.2.0 processes import from here after an upgrade."""

from seamark._worker.activity.canaries import worker_page

__all__ = ["worker_page"]
