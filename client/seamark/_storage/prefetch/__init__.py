"""Brings the tensors that a host lacks into its memory while the script imports and sets up.

A rank leaves an ``order`` and starts the ``program``, which guesses the state that the job will resume from. That
program reads ``sources``, which are files of a checkpoint or the staging buffers of ``neighbours``, into a ``cache``.

The cache is no snapshot, so it has no say in which state is restored. The restore stops the program, finds each tensor
that has ``arrived`` by its checksum, and gets the others as it would without the cache. Only ``arrived`` imports torch.
"""
