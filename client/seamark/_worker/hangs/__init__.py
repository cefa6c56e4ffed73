"""Collects evidence of hangs: whether a process is active, and which code it is running.

The worker collects part of the evidence, and its agent collects the rest.
"""
