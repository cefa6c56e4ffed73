"""Collects evidence of hangs: whether a process is active, and which code it is running.

The worker collects part of the evidence, and its agent collects the rest. ``timeouts``, ``stall_timeouts`` and
``calculated_timeouts`` say how long the wrapper, a tracked loop and ``RankMonitorClient`` wait.
"""
