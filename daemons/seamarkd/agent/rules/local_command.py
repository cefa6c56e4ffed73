"""Lets each host run the command that was started on it, as torchrun does, instead of the master's.

A scheduler gives each host its own GPUs, network interfaces, credentials and temporary directories.
"""

from __future__ import annotations

from msgspec.structs import replace

from seamark._base.environment import JOB_FILES, SEPARATE_STDERR
from seamark._base.job_settings import MIRROR_INTERFACE
from seamark._protocol.messages import JobSpec, KeepWarm, Message, PrepareJob, Roster


def with_local_command(own: JobSpec, order: Message) -> Message:
    """Returns an order of the coordinator with this host's arguments, directories and environment."""
    if not isinstance(order, PrepareJob | Roster | KeepWarm):
        return order
    env = {name: value for name, value in own.env.items() if not _must_agree(name)}
    env |= {name: value for name, value in order.spec.env.items() if _must_agree(name)}
    spec = replace(order.spec, argv=own.argv, python=own.python, cwd=own.cwd, log_dir=own.log_dir, env=env)
    return replace(order, spec=spec)


def _must_agree(name: str) -> bool:
    """Whether an environment variable must come from the master node.

    This applies to Seamark's settings, because the ranks take snapshots and save collectively.
    """
    return name.startswith("SEAMARK_") and name not in (MIRROR_INTERFACE.name, SEPARATE_STDERR, JOB_FILES)
