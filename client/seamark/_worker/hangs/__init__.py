"""Collects evidence of hangs: whether a process is active, and which code it is running.

The worker collects part of the evidence, and its agent collects the rest. ``stall_timeouts`` chooses the timeouts of
the hang rule. ``timeouts`` and ``calculated_timeouts`` have those of the wrapper and of ``RankMonitorClient`` that
apply to each rank alone.
"""
