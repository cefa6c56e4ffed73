"""Checkpoints of a training, for the case that no host has its state in memory any more.

``disk_storage`` divides a state into parts and writes them, and ``reader`` finds the newest step that has all its
parts. Only ``directory`` knows that the parts are files.
"""
