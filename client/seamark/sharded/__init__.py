"""The parts of ``seamark.shards``, ``seamark.batches``, ``seamark.results`` and ``seamark.ShardDataset``.

``leases`` gets shards from the coordinator, and ``results`` says which of the written results count.
"""
