"""Keeps steps that produce NaN or inf out of snapshots and checkpoints.

``guard`` checks each state using ``finite``, the pure rules in ``verdicts`` decide how to respond, and ``skipping``
skips an optimizer update.
"""
