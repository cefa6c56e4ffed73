"""This release, which each side of a connection tells in ZeroMQ's handshake."""

from seamark.protocol.legacy import FIRST, takes_new_fields

__all__ = ["FIRST", "PROPERTY", "VERSION", "takes_new_fields"]

VERSION = "0.3.0"
"""This release, as in ``setup.cfg``."""
PROPERTY = "X-Seamark"
"""The connection property with the release."""
