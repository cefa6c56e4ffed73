"""Snapshots: each rank copies its state into memory that outlives its process.

``memory_storage`` is what the engine calls, and ``index`` gets a state back after a fault. ``slots`` and
``description`` are the format,
``packing`` gives each tensor its place, ``copying`` fills a slot, and ``mirror`` sends
it to another host.

The rules are pure: ``retention`` says which steps are kept and restored, ``sharing`` which rank keeps a tensor that
several have, and ``limits`` how much memory all this may take.
"""
