"""This release, which each side of a connection tells in ZeroMQ's handshake. Peers need the same one."""

VERSION = "0.8.0"
"""The version of Seamark. ``setup.cfg`` reads it from here."""
PROPERTY = "X-Seamark"
"""The connection property with the release."""


class ReleaseMismatch(str):
    """The sentence with which a peer of another release is refused."""


def mismatch(daemon: str, client: str) -> ReleaseMismatch:
    """Returns the refusal for a daemon and its client with these releases. An unknown release is empty."""
    return ReleaseMismatch(
        f"the daemon runs {_named(daemon)} and can't serve {_named(client)}: use the daemon's release, or upgrade the "
        "cluster with seamark down --keep-jobs and seamark up on each host"
    )


def _named(release: str) -> str:
    return f"Seamark {release}" if release else "another release of Seamark"
