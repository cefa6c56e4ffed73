"""Checkpoints of a training, for the case that no host has its state in memory any more.

``disk_storage`` divides a state into parts and writes them, and ``reader`` finds the newest step that has all its
parts. Both use a ``state_directory``: a ``directory`` of files, or an ``object_directory`` in a bucket or on a mount.
``snapshot_files`` and ``snapshot_places`` are for the last save, and ``rollback`` is for ``--resume-step``.
"""
