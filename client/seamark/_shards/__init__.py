"""Implements ``seamark.shards``, ``seamark.batches``, ``seamark.results`` and ``seamark.ShardDataset``.

``leases`` leases shards from the coordinator, and ``results`` determines which written results are valid.
"""
