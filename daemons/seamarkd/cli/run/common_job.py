"""Which job a command belongs to if the same command is started on every host, as torchrun needs it.

The first command submits the job. The others follow it, and end with its result.
"""

from __future__ import annotations

import re

from seamarkd.cli.run.torchrun_options import TorchrunOptions

UNSAFE = re.compile(r"[^\w.-]+")
NO_ID = "none"
"""torchrun's default of ``--rdzv-id``."""
DEFAULT_PORT = 29500


def common_name(given: TorchrunOptions, max_nodes: int, stem: str, master_port: int | None) -> str:
    """The name of the job that the commands of several hosts have in common; empty if each command has its own.

    Args:
        given: ``--rdzv-id`` names the job; without it the address does at which torchrun's ranks would meet.
        max_nodes: of ``--nnodes``. A job on one node is started by one command.
        stem: the script's name.
        master_port: of ``--master-port``.
    """
    if max_nodes == 1:
        return ""
    if given.rdzv_id and given.rdzv_id != NO_ID:
        return _clean(given.rdzv_id)
    if given.rdzv_endpoint:
        return _clean(f"{stem}-{given.rdzv_endpoint}")
    if given.master_addr or given.node_rank is not None:
        return _clean(f"{stem}-{given.master_addr or '127.0.0.1'}-{master_port or DEFAULT_PORT}")
    return ""


def _clean(name: str) -> str:
    """The name without characters that a job's name can't have, or that a shell would read."""
    return UNSAFE.sub("-", name).strip("-.") or "job"
