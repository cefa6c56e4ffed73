"""A running process of release 0.2.0 imports this path after an upgrade."""

from seamark._worker.canaries import worker_page

__all__ = ["worker_page"]
