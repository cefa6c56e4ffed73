"""Tracks each rank's position in its data and restores that position on resume.

``batches`` tracks any iterable, and ``positions`` holds the positions of all ranks, with ``stored_positions``.
``passes`` tracks the DataLoaders underlying an iterable, with their ``workers``, ``counters`` and ``orders``.
``process_loaders`` covers the loaders that are not part of a position.
``wrappers`` finds the iterator inside of a progress bar.
``kept`` repeats the batches that a wrapper caches. ``side_effects`` undoes what a generator notes for each batch.
``repeatability`` finds out why a loader never gives the same batch twice.
``drift`` notices that a worker changes its dataset, and ``worker_changes`` saves these changes.
``samples`` converts a position to another batch size, which ``resizing`` makes known.
``resting`` saves a trainer's loaders between their passes. ``traced_batches`` passes batches to the check of a resume.
"""
