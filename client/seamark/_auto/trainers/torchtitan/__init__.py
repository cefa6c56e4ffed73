"""Snapshots inside torchtitan's trainer.

``loop`` attaches them, ``parts`` adapts to torchtitan's releases, and ``streams`` corrects its loaders' positions.
"""
