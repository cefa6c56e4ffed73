"""Checkpoints, from which a run resumes when no host has its state in memory.

``disk_storage`` splits a state into parts and writes them, and ``reader`` finds the latest step for which all parts
exist. Both use a ``state_directory``, which is either a ``directory`` of files or an ``object_directory`` in a bucket
or on a mount. ``snapshot_files`` and ``snapshot_places`` store emergency checkpoints, and ``rollback`` implements
``--resume-step``. If a disk is nearly full, ``room`` decides which checkpoints to remove, and ``giving_way`` removes
them.
"""
