"""Lets each host run the command that was started on it, as torchrun does, instead of the master's.

A scheduler gives each host its own GPUs, network interfaces, credentials and temporary directories.
"""

from __future__ import annotations

from msgspec.structs import replace

from seamark._protocol.messages import JobSpec, KeepWarm, Message, PrepareJob, Roster
from seamarkd.common.job_identity import must_agree


def with_local_command(own: JobSpec, order: Message) -> Message:
    """Returns an order of the coordinator with this host's arguments, directories and environment."""
    if not isinstance(order, PrepareJob | Roster | KeepWarm):
        return order
    env = {name: value for name, value in own.env.items() if not must_agree(name)}
    env |= {name: value for name, value in order.spec.env.items() if must_agree(name)}
    spec = replace(order.spec, argv=own.argv, python=own.python, cwd=own.cwd, log_dir=own.log_dir, env=env)
    return replace(order, spec=spec)
