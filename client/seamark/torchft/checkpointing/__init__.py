"""Stand-ins for torchft's checkpoint transports. A script may construct one, but Seamark uses its own transport."""

from __future__ import annotations

from seamark._base.ignored_arguments import ignore

__all__ = ["CheckpointTransport", "HTTPTransport"]


class CheckpointTransport:
    """A no-op stand-in for torchft's ``CheckpointTransport``, which accepts any arguments."""

    def __init__(self, *arguments: object, **named: object) -> None:
        ignore(type(self).__name__, "all arguments")


class HTTPTransport(CheckpointTransport):
    """A no-op stand-in for torchft's ``HTTPTransport``, which accepts any arguments."""
