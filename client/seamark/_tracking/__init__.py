"""Implements ``seamark.track``, which resumes an unchanged loop from per-rank snapshots after a failure."""
