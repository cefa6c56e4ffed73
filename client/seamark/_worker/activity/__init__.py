"""Tells the agent that a worker is alive, and how it advances.

``progress`` is the page of shared memory, and ``progress_signs`` writes to it without a ``ping()``. ``steps`` and
``updates`` count, and ``compute_time`` measures. ``canaries`` announce the worker's death.
"""
