"""Snapshots inside torchtitan's trainer. ``loop`` attaches them, and ``parts`` adapts to torchtitan's releases."""
