"""Implements ``seamark.track``, which resumes an unchanged loop from per-rank snapshots after a failure.

``tracked`` is the API that scripts call. ``pending_state`` holds a restored state until the script reaches the
interrupted loop.
"""
