"""This release, which each side of a connection tells in ZeroMQ's handshake."""

VERSION = "0.7.0"
"""The version of Seamark. ``setup.cfg`` reads it from here."""
PROPERTY = "X-Seamark"
"""The connection property with the release."""
