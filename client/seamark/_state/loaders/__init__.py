"""The position of a rank in its data, and the way back to it.

``batches`` follows any iterable, and ``positions`` has those of all ranks. ``passes`` follows the DataLoaders behind an
iterable, with their ``workers`` and ``counters``. ``process_loaders`` has the loaders that are no part of a position.
"""
