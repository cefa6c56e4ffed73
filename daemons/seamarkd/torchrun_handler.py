"""The rendezvous backend ``seamark``, for users who have to keep torchrun: ``torchrun --rdzv-backend seamark``.

Rendezvous works as with the backend ``c10d``. In addition, scripts with ``fork_and_monitor()`` get the lighthouse of
this host's cluster. So ``seamark events`` shows their failures at once, and they outlive the host of rank 0.

torch imports this module in each process that uses torchrun's packages, so it imports nothing large at its top.
"""

from __future__ import annotations

import os
import secrets
from collections.abc import Callable
from typing import Any

BACKEND = "seamark"
JOB_KEY = "seamark/job"
ALL_ADDRESSES = "0.0.0.0"


def get_handler() -> Callable[[Any], Any]:
    """The entry point ``torchrun.handlers``: returns the function that creates the rendezvous."""
    return create


def create(params: Any) -> Any:
    """Creates the rendezvous handler for one torchrun launcher.

    Raises:
        RuntimeError: this host's lighthouse does not answer.
    """
    from torch.distributed.elastic.rendezvous.c10d_rendezvous_backend import C10dRendezvousBackend, create_backend
    from torch.distributed.elastic.rendezvous.dynamic_rendezvous import create_handler

    from seamarkd.runtime.job_ports import candidates

    class Backend(C10dRendezvousBackend):  # type: ignore[misc]
        """The ``c10d`` rendezvous backend, reporting its name as ``seamark``."""

        @property
        def name(self) -> str:
            return BACKEND

    os.environ |= lighthouse_variables()
    _, store = create_backend(params)
    handler = create_handler(store, Backend(store, params.run_id), params)
    meet = handler.next_rendezvous

    def next_rendezvous() -> Any:
        """Runs the rendezvous and sets a new ``SEAMARK_JOB``, which the lighthouse needs after a full restart."""
        info = meet()
        name = info.store.compare_set(JOB_KEY, "", f"{params.run_id}-{secrets.token_hex(4)}")
        os.environ["SEAMARK_JOB"] = name.decode()
        return info

    def serve_master_port(address: str, port: int) -> Any:
        """Creates the TCPStore server, preferring a MASTER_PORT for which MASTER_PORT+2 is free too.

        torchrun would pick any free port, but the monitor of rank 0 needs both.
        """
        return type(handler)._create_tcp_store_server(handler, address, port or next(candidates(ALL_ADDRESSES, 0), 0))

    handler.next_rendezvous = next_rendezvous
    handler._create_tcp_store_server = serve_master_port
    return handler


def lighthouse_variables() -> dict[str, str]:
    """Returns the environment variables that point monitors to the lighthouse of this host's cluster.

    Raises:
        RuntimeError: the lighthouse does not answer.
    """
    from seamark._base.environment import LIGHTHOUSE_ADDRESS, LIGHTHOUSE_EVENTS, SECURITY_KEYS
    from seamark._protocol.messages import LighthouseStatus
    from seamarkd.config.addresses import connectable
    from seamarkd.config.loading import load
    from seamarkd.remote.client import ask_one

    settings = load(None, os.environ, {})
    answer = ask_one(settings.lighthouse.address, LighthouseStatus, key=settings.key_for_questions())
    if isinstance(answer, str):
        raise RuntimeError(
            f"--rdzv-backend {BACKEND} needs a running Seamark cluster: {answer}. --rdzv-backend c10d works without one"
        )
    keys = {SECURITY_KEYS: str(settings.keys_directory)} if settings.keys_directory else {}
    return keys | {
        LIGHTHOUSE_ADDRESS: connectable(settings.lighthouse.address),
        LIGHTHOUSE_EVENTS: connectable(settings.lighthouse.events),
    }
