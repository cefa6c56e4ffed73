"""This release, which each side of a connection tells in ZeroMQ's handshake."""

VERSION = "0.4.0"
"""This release, as in ``setup.cfg``."""
PROPERTY = "X-Seamark"
"""The connection property with the release."""
