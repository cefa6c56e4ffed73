"""Keeps a bad step out of snapshots and checkpoints.

``guard`` checks each state with ``finite``, the pure rules in ``verdicts`` say what follows, and ``skipping`` leaves an
update out.
"""
