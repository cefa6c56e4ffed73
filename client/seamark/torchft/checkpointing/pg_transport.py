"""The module from which loops for torchft import ``PGTransport``."""

from __future__ import annotations

from seamark.torchft.checkpointing import CheckpointTransport


class PGTransport(CheckpointTransport):
    """A no-op stand-in for torchft's ``PGTransport``, which accepts any arguments."""
