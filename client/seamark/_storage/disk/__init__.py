"""Checkpoints, from which a run resumes when no host has its state in memory.

``disk_storage`` splits a state into parts or ``shares`` and writes them, and ``reader`` finds the latest step for which
all exist. Both use a ``state_directory``, which is either a ``directory`` of files or an ``object_directory`` in a
bucket or on a mount. ``snapshot_files`` is the format of the shares, ``snapshot_places`` stores emergency checkpoints,
and ``rollback`` implements ``--resume-step``. If a disk is nearly full, ``room`` decides which checkpoints to remove,
and ``giving_way`` removes them. ``anchor_storage`` keeps the anchor in a subfolder, and ``last_with_files`` the last
checkpoint that has the script's files. ``summaries`` reads a part's origin and loss without torch.
``final_storage`` writes the final checkpoint of a custom loop in the background.
"""
