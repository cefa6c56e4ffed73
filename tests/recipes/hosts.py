"""A host of a job, and how a process gets its name and its disk."""

from __future__ import annotations

import subprocess
from pathlib import Path
from typing import NamedTuple

UNSHARE = ("unshare", "--uts", "--mount")
BECOME = (
    'mount --make-rprivate / && hostname "$1" && mount --bind "$2" /etc/hosts && '
    '{ [ "$3" = "$4" ] || mount --bind "$3" "$4"; } && shift 4 && exec "$@"'
)


class Host(NamedTuple):
    """One host of one job.

    Attributes:
        work: the job's working directory.
        variables: what the job's environment has beyond the usual.
        name: its host name. If it is empty, the host has this machine's name, and no namespaces.
        disk: the directory that a host with a name sees at ``work``.
        addresses: the ``/etc/hosts`` of a host with a name.
        container: the words that run a command in its mock container, if it has one.
    """

    work: Path
    variables: dict[str, str]
    name: str = ""
    disk: Path | None = None
    addresses: Path | None = None
    container: tuple[str, ...] = ()

    @property
    def setup(self) -> list[str]:
        """The words that set up new UTS and mount namespaces as this host, and then run the words behind them."""
        if not self.name:
            return []
        return ["sh", "-c", BECOME, "-", self.name, str(self.addresses), str(self.disk), str(self.work)]

    @property
    def prefix(self) -> list[str]:
        """The words that run a command on this host."""
        return [*self.container, *UNSHARE, *self.setup] if self.name else [*self.container]


def can_have_names() -> bool:
    return subprocess.run([*UNSHARE, "true"], capture_output=True, check=False).returncode == 0
